"""How a server chooses the clients of a round."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.plugins import OnlineInterval, tabular
from manyhands.tasks.samples.suffixes import SUFFIXES
from manyhands.updates.effects import note_effect
from manyhands.utils import seeds
from manyhands.utils.bounds import NotNegative, Positive, Share
from manyhands.utils.config.json_files import check_type, read_json
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.files.text_files import read_text

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@dataclass(frozen=True)
class Cohort(Value):
    """How a server chooses the clients of a round."""

    uses_clock: ClassVar[bool] = False
    """whether the choice depends on the time on the cluster's clock"""

    def check(self, size: int, workers: int) -> None:
        """Raise UserError if it can never choose ``size`` of the workers."""

    async def choose(self, node: "Node", size: int, number: int) -> list[int]:
        """The ranks of at most ``size`` clients for round ``number``, in ascending order."""
        raise NotImplementedError

    def leaves(self, node: "Node", clients: Sequence[int], now: float) -> dict[int, float]:
        """When clients that are available ``now`` drop out, in seconds on the cluster's clock; only those that do."""
        return {}


COHORTS: Family[Cohort] = Family("cohort", Cohort)


@COHORTS.register("uniform")
@dataclass(frozen=True)
class Uniform(Cohort):
    """Uniformly at random, without replacement."""

    async def choose(self, node: "Node", size: int, number: int) -> list[int]:
        return node.choose(node.workers, size, "cohort", number)


@COHORTS.register("poisson")
@dataclass(frozen=True)
class Poisson(Cohort):
    """Each client independently, with the same probability, so that the cohort's size differs from round to round.

    Differential privacy always chooses clients this way, because its guarantee depends on it.
    """

    async def choose(self, node: "Node", size: int, number: int) -> list[int]:
        note_effect("cohort", "sampling")
        drawn = self._uniform(node, number) < size / len(node.workers)
        return [worker for worker, chosen in zip(node.workers, drawn, strict=True) if chosen]

    def _uniform(self, node: "Node", number: int) -> np.ndarray:
        return seeds.stream(node.seed, "cohort", number).random(len(node.workers))


@dataclass(frozen=True)
class SecretPoisson(Poisson):
    """The same with random numbers that nobody can repeat. A site that is chosen while it is away contributes zero."""

    def _uniform(self, node: "Node", number: int) -> np.ndarray:
        from manyhands.updates import secret_noise  # with torch

        return secret_noise.uniform(len(node.workers))


@COHORTS.register("weighted")
@dataclass(frozen=True)
class Weighted(Cohort):
    """At random, with probabilities proportional to the clients' numbers of samples, without replacement.

    Use it with ``aggregation=uniform``, because a mean weighted by samples would count them twice. Li et al. 2020, On
    the Convergence of FedAvg on Non-IID Data, https://arxiv.org/abs/1907.02189, choose with replacement (scheme I).
    Without replacement, the clients with most samples are chosen a little less often than in proportion.
    """

    async def choose(self, node: "Node", size: int, number: int) -> list[int]:
        note_effect("cohort")
        samples = np.array([node.samples_of(worker) for worker in node.workers], dtype=np.float64)
        return node.choose(node.workers, size, "cohort", number, shares=(samples / samples.sum()).tolist())


@dataclass(frozen=True)
class _Available(Cohort):
    """Uniformly at random among the clients that are available now; all of them if there are too few.

    If no client is available, the server waits for one. Clients whose availability ends during a round drop out of it.
    """

    uses_clock = True

    def available(self, node: "Node", now: float) -> list[int]:
        """The clients that are available at a time, in seconds on the cluster's clock."""
        raise NotImplementedError

    def wait(self, node: "Node", now: float) -> float:
        """If no client is available: the seconds until one is; infinity if there never will be one."""
        raise NotImplementedError

    def _present(self, node: "Node", now: float) -> list[int]:
        """The available clients without those that have crashed."""
        available = self.available(node, now)
        if len(node.workers) == node.setup.everybody:
            return available
        return [client for client in available if client in node.workers]

    async def choose(self, node: "Node", size: int, number: int) -> list[int]:
        note_effect("cohort")
        while not (available := self._present(node, now := await node.now())):
            wait = self.wait(node, now)
            if wait == inf:
                raise RunError(
                    f"cohort {self}: no client is available after {now:g} s, when round {number} should start; "
                    "set a period to repeat the trace"
                )
            await node.sleep(max(wait, 1e-6))  # rounding could make it zero
        return node.choose(available, min(size, len(available)), "cohort", number)


@COHORTS.register("available")
@dataclass(frozen=True)
class Available(_Available):
    """Uniformly at random among the clients that are available now according to a file.

    The file contains the intervals of each client, in seconds on the cluster's clock. Such traces exist for the times
    when phones were idle and charging (Yang et al. 2021, https://arxiv.org/abs/2006.06983). The format is JSON,
    ``{"0": [[0, 3600]], "1": []}``, or CSV with the columns ``client,start,end``.
    """

    file: str
    """the file with the times at which each client is available"""
    period: NotNegative = 0.0
    """seconds after which the trace repeats; 0: never"""

    @cached_property
    def trace(self) -> "AvailabilityTrace":
        return AvailabilityTrace.read(self.file, self.period)

    def check(self, size: int, workers: int) -> None:
        if missing := set(range(workers)) - self.trace.named:
            raise UserError(
                f"availability trace '{self.file}' has no client {min(missing)}: it must contain all clients from 0 to "
                f"{workers - 1}"
            )
        if size > (most := self.trace.first(workers).most):
            raise UserError(
                f"a round needs {size} clients, but availability trace '{self.file}' never has more than {most} at "
                "the same time: lower --strategy.fraction"
            )

    def available(self, node: "Node", now: float) -> list[int]:
        return self.trace.first(node.setup.everybody).available(now)

    def wait(self, node: "Node", now: float) -> float:
        return self.trace.first(node.setup.everybody).wait(now)

    def leaves(self, node: "Node", clients: Sequence[int], now: float) -> dict[int, float]:
        return {client: end for client in clients if (end := self.trace.end(client, now)) < inf}


@COHORTS.register("diurnal")
@dataclass(frozen=True)
class Diurnal(_Available):
    """Uniformly at random among the clients that are available now: each for the same share of every period.

    Each client's share starts at its own time, drawn from the run's seed. This is like devices all over the world that
    take part at night: Eichner et al. 2019, Semi-Cyclic Stochastic Gradient Descent, https://arxiv.org/abs/1904.10120.
    """

    period: Positive
    """the length of a period, in seconds"""
    share: Share
    """the share of each period for which a client is available, above 0 and at most 1"""

    def available(self, node: "Node", now: float) -> list[int]:
        available: list[int] = np.flatnonzero(self._positions(node, now) < self.share).tolist()
        return available

    def wait(self, node: "Node", now: float) -> float:
        return float((1 - self._positions(node, now)).min()) * self.period

    def leaves(self, node: "Node", clients: Sequence[int], now: float) -> dict[int, float]:
        if self.share == 1:
            return {}
        positions = self._positions(node, now)
        return {client: now + float(self.share - positions[client]) * self.period for client in clients}

    def _positions(self, node: "Node", now: float) -> NDArray[np.float64]:
        """How much of each client's own period has passed, 0 to 1 [workers]."""
        phases = seeds.stream(node.seed, "availability").random(node.setup.everybody)
        return (now / self.period + phases) % 1.0


@dataclass(frozen=True, eq=False)
class AvailabilityTrace:
    """n intervals in which clients are available: from their start until just before their end."""

    clients: NDArray[np.int64]
    """[n]"""
    starts: NDArray[np.float64]
    """[n], seconds on the cluster's clock"""
    ends: NDArray[np.float64]
    """[n], seconds on the cluster's clock"""
    period: float
    """seconds after which the trace repeats; 0: never"""
    named: frozenset[int]
    """all clients in the file, including those without intervals"""

    @classmethod
    def read(cls, file: str, period: float) -> "AvailabilityTrace":
        """Raises UserError if the file cannot be read, is damaged, or has impossible intervals."""
        path = Path(file)
        intervals, named = _read_json(path) if _is_json(path) else tabular().read_availability(path)
        intervals.sort()
        _check(file, intervals, period or inf)
        table = np.array([interval[:3] for interval in intervals], dtype=np.float64).reshape(-1, 3)
        return cls(table[:, 0].astype(np.int64), table[:, 1], table[:, 2], period, frozenset(named))

    def first(self, clients: int) -> "AvailabilityTrace":
        """The intervals of the first clients alone."""
        kept = self.clients < clients
        return AvailabilityTrace(self.clients[kept], self.starts[kept], self.ends[kept], self.period, self.named)

    def available(self, seconds: float) -> list[int]:
        """The clients that are available at a time, in ascending order."""
        now = self._within_period(seconds)
        available: list[int] = np.unique(self.clients[(self.starts <= now) & (now < self.ends)]).tolist()
        return available

    def wait(self, seconds: float) -> float:
        """If no client is available: the seconds until one is; infinity if there never will be one."""
        now = self._within_period(seconds)
        later = self.starts[self.starts > now]
        if len(later):
            return float(later.min() - now)
        return float(self.period - now + self.starts.min()) if self.period and len(self.starts) else inf

    def end(self, client: int, seconds: float) -> float:
        """When a client that is available at this time will leave; infinity if it never leaves."""
        own = slice(*np.searchsorted(self.clients, [client, client + 1]))
        starts, ends, now = self.starts[own], self.ends[own], self._within_period(seconds)
        place = int(np.searchsorted(starts, now, side="right")) - 1
        began = seconds - now - (self.period if place < 0 else 0.0)  # when the period of this interval began
        for _ in starts:
            end = float(ends[place])
            place = (place + 1) % len(starts)
            if self.period and end == self.period:
                began, end = began + self.period, 0.0
            if starts[place] != end:
                return began + end
        return inf  # each interval begins where the one before ends

    @property
    def most(self) -> int:
        """The largest number of clients that are available at the same time."""
        changes = np.repeat([1, -1], len(self.starts))
        order = np.lexsort((changes, np.concatenate([self.starts, self.ends])))  # at equal times, ends come first
        return int(changes[order].cumsum().max(initial=0))

    def _within_period(self, seconds: float) -> float:
        return seconds % self.period if self.period else seconds


def _is_json(file: Path) -> bool:
    suffix = file.suffix.lower()
    return suffix == ".json" or (suffix not in SUFFIXES and read_text(file).lstrip().startswith(("{", "[")))


def _read_json(file: Path) -> tuple[list[OnlineInterval], set[int]]:
    """The intervals, and all clients."""
    content: dict[str, list[list[float]]] = read_json(file)
    for client, own in content.items():
        check_type(list[list[float]], own, f"{file} is damaged: client {client:.20}")
        if not client.isdecimal() or len(client) > 15 or any(len(interval) != 2 for interval in own):
            raise UserError(
                f"{file} is damaged at client {client:.20}: each client needs a number and a list of intervals, such "
                'as "0": [[0, 3600]]'
            )
    intervals = [OnlineInterval(int(client), start, end) for client, own in content.items() for start, end in own]
    return intervals, set(map(int, content))


def _check(file: str, intervals: Sequence[OnlineInterval], period: float) -> None:
    """Raise UserError if an interval is impossible, or if two of a client overlap. They must be sorted."""

    def where(line: int) -> str:
        return f"availability trace '{file}'{f', line {line}' if line else ''}"

    for client, start, end, line in intervals:
        if not 0 <= start < end <= period or end == inf:
            limit = f"the period of {period:g} s" if period < inf else "any finite time"
            raise UserError(
                f"{where(line)}: client {client} cannot be available from {start:g} to {end:g} s: times must increase "
                f"from 0 to {limit}"
            )
    for (client, start, end, _), (other, then, _, line) in pairwise(intervals):
        if client == other and then < end:
            raise UserError(
                f"{where(line)}: the intervals of client {client} that start at {start:g} s and {then:g} s overlap"
            )
