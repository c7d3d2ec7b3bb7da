"""Local steps of simulated nodes: when they end, and how many are done if the node is halted."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Protocol

from torch import Tensor

from manyhands.clusters.simulated.clock import Clock, Resume, resumed
from manyhands.clusters.simulated.hardware.devices import Devices, Mark
from manyhands.clusters.simulated.order import ReplayedOrder
from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.products import StepProducts
from manyhands.nodes.message import NOTHING, Tensors
from manyhands.nodes.node import Node
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch


class Pending[T_co](Protocol):
    """The result of a computation that has started."""

    def result(self) -> T_co: ...


class Computing(Protocol):
    """Carries out computations at the weights that a node has when it asks.

    `executor.Executor` computes them; in a dry run, `dry_run._NoComputing` returns tensors without values.
    """

    def gradient(self, node: Node, batch: Batch) -> Pending[tuple[Tensor, Tensor | None]]:
        """The gradient, and the loss if there is one."""

    def train(
        self, node: Node, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None
    ) -> Pending[list[float]]:
        """Take local steps, which change the node's weights; the losses, if there are any."""

    def act(self, node: Node, actor: Actor, number: int, pieces: int) -> None: ...

    def load(self, node: Node, batch: Batch) -> Tensors: ...

    def outputs(self, inputs: Tensor, weights: Tensor) -> Tensor: ...


@dataclass(eq=False, slots=True)
class _UnderWay:
    """Local steps that a node can be told to stop."""

    node: Node
    job: int
    start: int
    """ns"""
    ends: list[int]
    """of the steps that will be done (ns)"""
    marks: list[Mark]
    """of the node's device, before the first step and after each"""
    event: int | None = None
    """that resumes the node"""

    @property
    def end(self) -> int:
        return self.ends[-1] if self.ends else self.start

    def done_by(self, word: float) -> int:
        """How many steps are done if the order to stop arrives at a time (ns): none if that is before the first."""
        return 0 if word <= self.start else min(len(self.ends), bisect_left(self.ends, word) + 1)


class LocalSteps:
    """All local steps on their way.

    If the order to stop arrives when the steps were already computed in real time, the surplus is not counted, and the
    weights are of no use. ``order``: that of a run that is repeated; it says how many steps were done.
    """

    def __init__(
        self, clock: Clock, devices: Devices, computing: Computing, order: ReplayedOrder | None, resume: Resume
    ) -> None:
        self._clock, self._devices, self._computing, self._order = clock, devices, computing, order
        self._resume = resume
        self._under_way: dict[int, _UnderWay] = {}  # by rank: those that can be halted
        self._halted: dict[int, tuple[int, int]] = {}  # by rank: the last job to stop, and when the order arrives (ns)

    async def run(
        self,
        node: Node,
        batches: Sequence[Batch],
        objective: Objective,
        contrast: Contrast | None,
        start: int,
        nominals: Sequence[int],
    ) -> bool:
        """Take one step on each batch from a time on (ns). False if the node was halted before the last.

        ``nominals``: how long each step takes by the profile (ns).
        """
        steps = self._plan(node, start, nominals, self._most(node, start))
        pending = None
        if steps.ends:
            pending = self._computing.train(node, batches[: len(steps.ends)], objective, contrast)
        return await self._finish(steps, batches, pending)

    async def run_measured(
        self,
        node: Node,
        batches: Sequence[Batch],
        objective: Objective,
        contrast: Contrast | None,
        start: int,
        step_ns: Callable[[int, StepProducts], int],
    ) -> bool:
        """Like `run`, but compute first. ``step_ns(samples, products)`` then says how long each step has taken."""
        most = self._most(node, start)
        measured: list[StepProducts] = []
        pending = None
        if begun := batches[:most]:
            pending = self._computing.train(node, begun, replace(objective, measured=measured), contrast)
            pending.result()
        nominals = [step_ns(len(batch), products) for batch, products in zip(begun, measured, strict=False)]
        return await self._finish(self._plan(node, start, nominals, most), batches, pending)

    async def _finish(self, steps: _UnderWay, batches: Sequence[Batch], pending: Pending[list[float]] | None) -> bool:
        """Wait for the end of the steps, and book those that were done."""
        node = steps.node
        await self._until_end(steps)
        node.account.book("compute", steps.start, steps.end, "local steps")
        done = batches[: len(steps.ends)]
        losses = pending.result() if pending else []
        for batch, loss in zip(done, losses, strict=False):
            node.meter.note_loss(loss, len(batch), batch.number)
        if not losses:  # in a dry run
            node.account.samples += sum([len(batch) for batch in done])
        return len(done) == len(batches)

    async def act(self, node: Node, start: int, nominals: Sequence[int]) -> int:
        """Act for samples that take this long by the profile (ns), until the node is halted; returns for how many."""
        steps = self._plan(node, start, nominals, self._most(node, start))
        await self._until_end(steps)
        node.account.book("acting", start, steps.end)
        return len(steps.ends)

    async def _until_end(self, steps: _UnderWay) -> None:
        steps.event = self._clock.push(steps.end, self._resume, steps.node.rank)
        await resumed()
        self._under_way.pop(steps.node.rank, None)

    def _most(self, node: Node, start: int) -> int | None:
        """How many steps from a ``start`` (ns) will be done, if that does not depend on how long they take."""
        if self._order and node.timeline.job != NOTHING:
            return self._order.next(node.rank)
        return 0 if self._halted_at(node) <= start else None

    def _halted_at(self, node: Node) -> float:
        """When the order to stop the node's job arrives (ns); infinite if there is none."""
        job, word = self._halted.get(node.rank, (None, 0))
        return word if job == node.timeline.job else inf

    def _plan(self, node: Node, start: int, nominals: Sequence[int], done: int | None) -> _UnderWay:
        """When each step ends, as far as is known at the start. ``done``: how many will be done, if that is known."""
        rank, devices, can_halt = node.rank, self._devices, node.timeline.job != NOTHING
        steps = _UnderWay(node, node.timeline.job, start, ends=[], marks=[devices.mark(rank)] if can_halt else [])
        end = start
        for nominal in nominals:
            end += devices.duration_ns(rank, nominal, end)
            steps.ends.append(end)
            if can_halt:
                steps.marks.append(devices.mark(rank))
        if can_halt:
            self._under_way[rank] = steps
            self._shorten(steps, steps.done_by(self._halted_at(node)) if done is None else done)
        return steps

    def halt(self, ranks: Sequence[int], job: int, word: int) -> None:
        """Tell nodes to stop the local steps of a job; the order arrives at a time (ns)."""
        for rank in ranks:
            self._halted[rank] = job, word
            steps = self._under_way.get(rank)
            if steps and steps.job == job and self._shorten(steps, steps.done_by(word)):
                assert steps.event is not None
                self._clock.cancel(steps.event)
                steps.event = self._clock.push(steps.end, self._resume, steps.node.rank)

    def _shorten(self, steps: _UnderWay, done: int) -> bool:
        """Stop after ``done`` steps, and free the device from then on; returns whether that changes anything."""
        if done >= len(steps.ends):
            return False
        self._devices.rewind(steps.node.rank, steps.marks[done])
        del steps.ends[done:]
        return True
