"""Faults to study: clients that attack or drop out, and workers that crash. They are the same on both clusters.

The run's seed decides which clients attack, once for all faults. So a larger share includes the clients of a smaller
one, and two faults with the same share affect the same clients. Functions import torch themselves, so that reading a
specification does not need it.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, NamedTuple

from manyhands.utils import seeds
from manyhands.utils.bounds import Bounds, Positive, Share
from manyhands.utils.config.units import nanoseconds
from manyhands.utils.config.values import Family, Value
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor


Touches = Literal["data", "reply", "presence", "members"]


@dataclass(frozen=True)
class Fault(Value):
    """Something that some of the workers do wrong."""

    paper: ClassVar[str] = ""
    url: ClassVar[str] = ""
    touches: ClassVar[Touches]
    """a worker's samples, its replies to the server, whether it takes part in a round, or in the training at all"""

    def ranks(self, workers: int, seed: int) -> list[int]:
        """The affected ranks among this many workers, ascending."""
        raise NotImplementedError

    def check(self, workers: int) -> None:
        """Raise UserError if the fault does not fit this many workers."""

    def corrupt(self, reply: "tuple[Tensor, ...]", *keys: int | str) -> "tuple[Tensor, ...]":
        """What the worker sends instead of a reply; ``keys`` select the random numbers."""
        return reply

    def drops_out(self, *keys: int | str) -> bool:
        """Whether the worker misses a round; ``keys`` select the random numbers."""
        return False


FAULTS: Family[Fault] = Family("fault", Fault)


@dataclass(frozen=True)
class Attack(Fault):
    """A fault that some workers have all the time."""

    share: Annotated[float, Bounds(least=0, most=1)] = 0.0
    """share of the workers that attack; the run's seed decides which"""
    clients: str = ""
    """the ranks of the attackers, instead of a share. Join them by +, e.g. 0+3"""

    shown: ClassVar[str] = "SHARE"

    def __post_init__(self) -> None:
        super().__post_init__()
        if bool(self.share) == bool(self.clients):
            raise UserError("give a share of the clients or their ranks, e.g. clients=0+3")
        named(self.clients)

    def ranks(self, workers: int, seed: int) -> list[int]:
        if self.clients:
            return named(self.clients)
        order = seeds.stream(seed, "attackers").permutation(workers).tolist()
        return sorted(order[: round(self.share * workers)])

    def check(self, workers: int) -> None:
        check_named(self, self.clients, workers)
        if not self.clients and not round(self.share * workers):
            raise UserError(f"--faults {self}: a share of {self.share:g} of {workers} clients is less than one client")


@FAULTS.register("label-flip")
@dataclass(frozen=True)
class LabelFlip(Attack):
    """Attackers train on wrong labels from the start: y becomes classes - 1 - y."""

    paper = "Karimireddy, He & Jaggi 2021, Learning from History for Byzantine Robust Optimization"
    url = "https://arxiv.org/abs/2012.10333"
    touches = "data"


@FAULTS.register("sign-flip")
@dataclass(frozen=True)
class SignFlip(Attack):
    """Attackers send their reply times -scale, which increases the loss."""

    scale: Positive = 1.0
    """how many times as long the reply is as the honest one"""

    paper = "Li et al. 2019, RSA: Byzantine-Robust Stochastic Aggregation Methods"
    url = "https://arxiv.org/abs/1811.03761"
    touches = "reply"

    def corrupt(self, reply: "tuple[Tensor, ...]", *keys: int | str) -> "tuple[Tensor, ...]":
        return tuple([vector * -self.scale for vector in reply])


@FAULTS.register("gaussian")
@dataclass(frozen=True)
class Gaussian(Attack):
    """Attackers send Gaussian noise instead of their reply."""

    std: Positive = 1.0
    """standard deviation of the noise"""

    paper = "Blanchard et al. 2017, Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent"
    url = "https://arxiv.org/abs/1703.02757"
    touches = "reply"

    def corrupt(self, reply: "tuple[Tensor, ...]", *keys: int | str) -> "tuple[Tensor, ...]":
        return tuple(seeds.normal(one, *keys, place, "gaussian", std=self.std) for place, one in enumerate(reply))


@FAULTS.register("scaled-update")
@dataclass(frozen=True)
class ScaledUpdate(Attack):
    """Attackers send their reply times a large factor, so that it dominates the mean."""

    factor: Positive = 10.0
    """the factor for the reply. If it equals the number of clients in a round, a single attacker replaces the mean"""

    paper = "Bagdasaryan et al. 2020, How To Backdoor Federated Learning"
    url = "https://arxiv.org/abs/1807.00459"
    touches = "reply"

    def corrupt(self, reply: "tuple[Tensor, ...]", *keys: int | str) -> "tuple[Tensor, ...]":
        return tuple([vector * self.factor for vector in reply])


@FAULTS.register("drop-out")
@dataclass(frozen=True)
class DropOut(Fault):
    """Clients drop out of a round right after they were chosen, and are back in the next round."""

    probability: Share
    """the probability that a client drops out, drawn anew for each client and round"""
    clients: str = ""
    """ranks of the clients that can drop out, joined by +, e.g. 0+3; default: all"""

    touches = "presence"

    def __post_init__(self) -> None:
        super().__post_init__()
        named(self.clients)

    def ranks(self, workers: int, seed: int) -> list[int]:
        return named(self.clients) or list(range(workers))

    def check(self, workers: int) -> None:
        check_named(self, self.clients, workers)

    def drops_out(self, *keys: int | str) -> bool:
        return bool(seeds.stream(*keys, "drop-out").random() < self.probability)


Unit = Literal["epoch", "round", "step", "time"]


class When(NamedTuple):
    """A moment of a training: after a number of epochs, rounds or steps, or at a time in seconds."""

    unit: Unit
    number: float

    @classmethod
    def parse(cls, text: str) -> "When":
        """Read ``epoch:3``, ``round:3``, ``step:40`` or ``time:30s``; raises UserError if it is something else."""
        unit, _, number = text.partition(":")
        if unit == "time":
            return cls("time", nanoseconds(number) / 1e9)
        if unit not in ("epoch", "round", "step") or not number.isdecimal() or len(number) > DIGITS or not int(number):
            raise UserError(f"a moment is epoch:N, round:N, step:N or time:30s, with N from 1, not '{text:.60}'")
        return cls(unit, int(number))  # type: ignore[arg-type]


@FAULTS.register("crash")
@dataclass(frozen=True)
class Crash(Fault):
    """Workers are killed and lose what they have in memory. They return only if you give ``rejoin``."""

    gone: str
    """ranks and moment, e.g. 1@epoch:3 (when 3 epochs are done), 0+2@step:40, 1@round:3 or 1@time:30s"""
    back: str = ""
    """when they return, e.g. rejoin@epoch:5"""

    touches = "members"
    shown = "RANK@epoch:N,rejoin@epoch:N"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self._who:
            raise UserError("write the ranks of the workers and the moment, e.g. 1@epoch:3")
        _ = self.start, self.end, named(self._who)  # raises UserError if they cannot be read
        if self.end and self.end.unit == self.start.unit and self.end.number <= self.start.number:
            raise UserError("the workers must return after they have crashed")

    @property
    def _who(self) -> str:
        return self.gone.partition("@")[0]

    @property
    def start(self) -> When:
        return When.parse(self.gone.partition("@")[2])

    @property
    def end(self) -> When | None:
        """When the workers return; None if they do not."""
        if not self.back:
            return None
        word, _, moment = self.back.partition("@")
        if word != "rejoin":
            raise UserError(f"workers return with rejoin@ and a moment, e.g. rejoin@epoch:5, not '{self.back:.60}'")
        return When.parse(moment)

    def ranks(self, workers: int, seed: int) -> list[int]:
        return named(self._who)

    def check(self, workers: int) -> None:
        check_named(self, self._who, workers)


def by_rank(faults: Sequence[Fault], workers: int, seed: int) -> dict[int, tuple[Fault, ...]]:
    """The faults of each worker that has any, except crashes, which concern the whole cluster."""
    found: defaultdict[int, tuple[Fault, ...]] = defaultdict(tuple)
    for fault in faults:
        if fault.touches == "members":
            continue
        for rank in fault.ranks(workers, seed):
            found[rank] += (fault,)
    return dict(found)


def check_faults(faults: Sequence[Fault], strategy: str, admits: Collection[str], workers: int) -> None:
    """Raise UserError if these faults do not fit a strategy with this many workers.

    ``admits``: what faults can touch with this strategy, see `Fault.touches`.
    """
    for fault in faults:
        fault.check(workers)
        if fault.touches not in {*admits, "members"}:
            raise UserError(f"--faults {fault}: {_WHY_NOT[fault.touches].format(strategy)}", option="--strategy")


_WHY_NOT = {
    "data": "the workers of {} hold no samples of their own",
    "reply": "{} lets no worker falsify its replies: use a federated strategy or parameter-server",
    "presence": "the workers of {} cannot miss a round: use a federated strategy",
}


DIGITS = 9
"""the most digits of a rank"""


def named(clients: str) -> list[int]:
    """The ranks in a text such as ``0+3``, ascending; raises UserError if it is something else."""
    words = clients.split("+") if clients else []
    if not all(word.isdecimal() and len(word) <= DIGITS for word in words):
        raise UserError(f"clients takes ranks joined by +, e.g. 0+3, not '{clients:.60}'")
    return sorted(set(map(int, words)))


def check_named(fault: Fault, clients: str, workers: int) -> None:
    """Raise UserError if a named client does not exist among this many workers."""
    if beyond := [rank for rank in named(clients) if rank >= workers]:
        raise UserError(f"--faults {fault} names client {beyond[0]}, but the clients are 0 … {workers - 1}")
