"""Who takes part in a run, and what happens when workers crash or return (`manyhands.nodes.faults.Crash`).

Everybody stops between two steps; with servers, between two epochs or rounds. Those who are left go on as a smaller
cluster: they average over fewer workers, and a graph connects only them. A worker that returns gets the present state
from another one. If the others cannot go on without a worker, because it has a part of the model or the data, they wait
for it, and continue from the last checkpoint.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from math import ceil, inf
from typing import Any

from torch import Tensor

from manyhands.learner.mesh import Mesh, Ranks
from manyhands.nodes.faults import Crash, When
from manyhands.nodes.node import Node
from manyhands.nodes.storage import without_residuals
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.errors import UserError

STATE = "state/"
"""begins the names of what a strategy keeps, in checkpoints"""


@dataclass(eq=False)
class Membership:
    """The workers of a run that are there, and those that are away."""

    specification: Specification
    steps: int
    """of each worker in an epoch or round; positions in the training count steps from its start"""
    samples: Sequence[int]
    """of each worker"""
    needed: frozenset[int]
    """workers without whom the others cannot go on"""
    away: tuple[int, ...] = ()
    """the workers that do not take part now, ascending"""
    waited: list[int] = field(default_factory=list)
    """numbers of the crashes that are over, because all others have waited for the workers"""
    changes: list[dict[str, Any]] = field(default_factory=list)
    """what has happened so far, for ``run.json``"""
    samplers: Sequence[Mapping[str, Any]] = ()
    """if this run repeats another one: for each change there, how far asynchronous workers were with their samples"""

    @classmethod
    def of(
        cls, specification: Specification, steps: int, samples: Sequence[int], mesh: Mesh, state: Mapping[str, Any]
    ) -> "Membership":
        """The membership of a run with this ``mesh`` of workers.

        ``state``: who has crashed so far, and the `samplers` of a replay.
        """
        everybody = range(specification.size)
        needed = everybody if mesh.holders > 1 else traits_of(specification.strategy).needed(everybody)
        members = cls(specification, steps, samples, frozenset(needed), samplers=state.get("samplers", ()))
        members.restore(state)
        return members

    @property
    def present(self) -> Ranks:
        """The workers that take part now."""
        everybody = range(self.specification.size)
        return tuple(rank for rank in everybody if rank not in self.away) if self.away else everybody

    def phases(self, rounds: int) -> list[tuple[int, int]]:
        """How many workers take part, and in how many of the first rounds, if nothing else changes."""
        starts = [0, *(min(rounds, change["step"] // self.steps) for change in self.changes), rounds]
        away = [0, *(len(change["away"]) for change in self.changes)]
        spans = zip(away, pairwise(starts), strict=True)
        return [(self.specification.size - gone, end - start) for gone, (start, end) in spans if end > start]

    @cached_property
    def crashes(self) -> list[Crash]:
        return [fault for fault in self.specification.faults if isinstance(fault, Crash)]

    def check(self) -> None:
        """Raise UserError if the training could not go on after a crash."""
        strategy, at_times = self.specification.strategy, set[int]()
        for crash in self.crashes:
            ranks = set(crash.ranks(self.specification.size, self.specification.seed))
            if "round" in (crash.start.unit, crash.end and crash.end.unit) and strategy.unit != "round":
                raise UserError(
                    f"--faults {crash}: {strategy.name} has no rounds: use epoch or step", option="--strategy"
                )
            if crash.end and self.position(crash.end) <= self.position(crash.start) < inf:
                raise UserError(
                    f"--faults {crash}: with {strategy.name}, the workers would return at once", option="--strategy"
                )
            if "time" in (crash.start.unit, crash.end and crash.end.unit):
                at_times |= ranks - self.needed
            if self.specification.total * self.steps <= self.position(crash.start) < inf:
                raise UserError(f"--faults {crash}: the training ends before that")
            if ranks & self.needed and crash.end is None:
                raise UserError(
                    f"--faults {crash}: with {strategy.name}, the others cannot go on without worker "
                    f"{min(ranks & self.needed)}: say when it returns, e.g. rejoin@epoch:5",
                    option="--strategy",
                )
        starts = {self.position(crash.start) for crash in self.crashes} - {inf}
        for done in starts | {0}:
            away = at_times.union(self.away_at(int(done), 0)) - self.needed
            if len(away) == self.specification.size:
                raise UserError("--faults: at least one worker must stay")
            if away:
                strategy.check(self.specification.size - len(away))

    def position(self, moment: When) -> float:
        """How many steps are done then; infinity if only the clock can tell."""
        strategy = self.specification.strategy
        if moment.unit == "time":
            return inf
        if moment.unit == "round":
            return moment.number * self.steps
        if moment.unit == "epoch":
            return traits_of(strategy).rounds(int(moment.number)) * self.steps
        if strategy.unit == "round":
            return traits_of(strategy).rounds(ceil(moment.number / self.steps)) * self.steps
        return moment.number

    def next_change(self, done: int, now: int) -> float:
        """The position at which somebody crashes or returns: 0 if that is due, as in a run that was killed then."""
        if self.changed(done, now):
            return 0
        moments = [moment for crash in self._coming for moment in (crash.start, crash.end) if moment]
        return min([position for position in map(self.position, moments) if position > done], default=inf)

    def away_at(self, done: int, now: int) -> tuple[int, ...]:
        """The workers that are away after ``done`` steps, ``now`` ns after the start."""
        gone = {rank for crash in self._coming if self._misses(crash, done, now) for rank in self._ranks(crash)}
        return tuple(sorted(gone))

    def changed(self, done: int, now: int) -> bool:
        """Whether somebody else should take part from now on; before the first step, nobody has crashed."""
        return done > 0 and bool(self.crashes) and self.away_at(done, now) != self.away

    @property
    def _coming(self) -> list[Crash]:
        return [crash for number, crash in enumerate(self.crashes) if number not in self.waited]

    def _ranks(self, crash: Crash) -> list[int]:
        return crash.ranks(self.specification.size, self.specification.seed)

    def _misses(self, crash: Crash, done: int, now: int) -> bool:
        """Whether the workers of a crash are away."""

        def has_come(moment: When) -> bool:
            return now >= moment.number * 1e9 if moment.unit == "time" else done >= self.position(moment)

        return has_come(crash.start) and not (crash.end and has_come(crash.end))

    def must_wait(self, done: int, now: int) -> bool:
        """Whether a worker crashes without whom the others cannot go on."""
        return bool(self.needed.intersection(self.away_at(done, now)))

    def change(self, done: int, now: int, checkpoint: Checkpoint) -> Checkpoint:
        """Let workers crash or return, and say from which state the run goes on.

        ``checkpoint``: the present state, or if the others must wait, that at the end of the last epoch or round.
        """
        before, start, lost = set(self.away), now, set[int]()
        for number, crash in enumerate(self.crashes):
            if number not in self.waited and self._misses(crash, done, now) and self.needed & set(self._ranks(crash)):
                now = max(now, start + self._pause(crash, done, start))
                self.waited.append(number)
                lost.update(self._ranks(crash))
        completed, begun = checkpoint.completed, checkpoint.begun
        self.away = self.away_at(completed * self.steps + begun, now)
        lost |= set(self.away) - before
        change = {"step": done, "seconds": start / 1e9, "crashed": sorted(lost), "away": list(self.away)}
        if now > start:
            change |= {"waited": (now - start) / 1e9, "back_to": completed}
        peers = self._peers(sorted(before - set(self.away)))
        if peers:
            change["state_from"] = {str(rank): peer for rank, peer in peers.items()}
        if self.specification.strategy.evaluates_while_training:
            checkpoint = self._restarted(checkpoint)
            change["samplers"] = {str(rank): checkpoint.nodes[rank]["sampler"] for rank in self._followers(checkpoint)}
        self.changes.append(change)
        checkpoint = _readmitted(self._aligned(checkpoint, sorted(before - set(self.away))), peers)
        return replace(self._regrouped(checkpoint), cluster=checkpoint.cluster | {"now": now} | self.state())

    def _aligned(self, checkpoint: Checkpoint, returned: list[int]) -> Checkpoint:
        """The checkpoint in which workers that return go on with the samples that they would have had.

        Clients of rounds begin a new pass in each round, and asynchronous workers do not count steps together.
        """
        strategy, nodes = self.specification.strategy, dict(checkpoint.nodes)
        samplers = {rank: nodes[rank]["sampler"] for rank in self.present if rank in nodes}
        if strategy.unit == "epoch" and not strategy.evaluates_while_training:
            drawn = max((sampler["drawn"] for sampler in samplers.values() if sampler), default=0)
            nodes |= {rank: nodes[rank] | {"drawn": drawn} for rank in returned}
        return replace(checkpoint, nodes=nodes)

    def _regrouped(self, checkpoint: Checkpoint) -> Checkpoint:
        """The checkpoint after `Strategy.regroup`."""
        kept: dict[int, dict[str, Tensor]] = {rank: {} for rank in range(self.specification.nodes)}
        others = {}
        for name, tensor in checkpoint.tensors.items():
            rank, _, key = name.partition("/")
            if key.startswith(STATE):
                kept[int(rank)][key.removeprefix(STATE)] = tensor
            else:
                others[name] = tensor
        self.specification.strategy.regroup(kept, self.present, self.samples)
        states = {f"{rank}/{STATE}{key}": tensor for rank, own in kept.items() for key, tensor in own.items()}
        return replace(checkpoint, tensors=others | states)

    def _followers(self, checkpoint: Checkpoint) -> list[int]:
        return [rank for rank in checkpoint.nodes if rank < self.specification.size]

    def _restarted(self, checkpoint: Checkpoint) -> Checkpoint:
        """The checkpoint in which asynchronous workers begin anew, with the weights of the server."""
        lead, nodes, tensors = self.specification.size, dict(checkpoint.nodes), dict(checkpoint.tensors)
        for rank in self._followers(checkpoint):
            for name in checkpoint.tensors_of(rank):
                del tensors[f"{rank}/{name}"]
            if self.specification.strategy.workers_keep_weights:
                tensors[f"{rank}/weights"] = tensors[f"{lead}/weights"]
            if self.samplers:
                nodes[rank] = nodes[rank] | {"sampler": self.samplers[len(self.changes)][str(rank)]}
        return replace(checkpoint, nodes=nodes, tensors=tensors)

    def _peers(self, returned: list[int]) -> dict[int, int]:
        """From whom each worker that returns gets the present state: each from another one if possible.

        Workers that only answer a server get the weights from it, and have kept their own state on their disks.
        """
        everybody, servers = range(self.specification.size), range(self.specification.size, self.specification.nodes)
        drive = self.specification.strategy.coordinators(everybody, servers)
        present = [rank for rank in drive if rank not in {*self.away, *returned}]
        driving = [rank for rank in returned if rank in drive]
        return {rank: present[place % len(present)] for place, rank in enumerate(driving)}

    def _pause(self, crash: Crash, done: int, now: int) -> int:
        """How long all wait for the workers of a crash (ns).

        If their return is not given as a time, it is how long the steps until then would have taken.
        """
        assert crash.end
        if crash.end.unit == "time":
            return max(0, round(crash.end.number * 1e9) - now)
        waits = [change for change in self.changes if "waited" in change]
        computed = now - round(sum(change["waited"] for change in waits) * 1e9)
        steps = done + sum(change["step"] - change["back_to"] * self.steps for change in waits)  # some were repeated
        return max(0, round((self.position(crash.end) - done) * float(computed / steps)))

    # ---- checkpoints

    def state(self) -> dict[str, Any]:
        """For the entry ``cluster`` of a checkpoint; empty without crashes."""
        return {"away": list(self.away), "waited": self.waited, "changes": self.changes} if self.crashes else {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore what `state` has returned, from that alone or from the whole ``cluster`` entry of a checkpoint."""
        self.away, self.waited = tuple(state.get("away", ())), list(state.get("waited", ()))
        self.changes = list(state.get("changes", ()))


def as_happened(changes: Sequence[Mapping[str, Any]], steps: int, unit: str) -> tuple[Crash, ...]:
    """The crashes of a run by the steps or rounds at which they happened, for a run that repeats it.

    ``changes``: as in its ``run.json``. ``steps``: of each worker in an epoch or round.
    """

    def moment(change: Mapping[str, Any], later: int = 0) -> str:
        done = change["step"] + later
        return f"round:{-(-done // steps)}" if unit == "round" else f"step:{done}"

    crashes = []
    for number, change in enumerate(changes):
        for rank in change["crashed"]:
            back = next((moment(later) for later in changes[number + 1 :] if rank not in later["away"]), "")
            if "waited" in change:  # the others have stopped until it was back
                back = moment(change, later=1)
            crashes.append(Crash(f"{rank}@{moment(change)}", f"rejoin@{back}" if back else ""))
    return tuple(crashes)


def _readmitted(checkpoint: Checkpoint, peers: dict[int, int]) -> Checkpoint:
    """The checkpoint in which workers that return have the state of others.

    This does not include the errors that compression still has to correct.
    """
    nodes, tensors = dict(checkpoint.nodes), dict(checkpoint.tensors)
    for rank, peer in peers.items():
        theirs = nodes[peer]
        same = {key: theirs[key] for key in ("completed", "over", "progress", "begun") if key in theirs}
        nodes[rank] = nodes[rank] | same
        for name in checkpoint.tensors_of(rank):
            del tensors[f"{rank}/{name}"]
        for name, tensor in without_residuals(theirs, checkpoint.tensors_of(peer)).items():
            tensors[f"{rank}/{name}"] = tensor
    return replace(checkpoint, nodes=nodes, tensors=tensors)


async def stay_away(node: Node) -> None:
    """Do nothing, in place of the strategy. A worker runs this from its crash until its return."""
    async for _ in node.incoming(node.coordinators[0]):
        pass
