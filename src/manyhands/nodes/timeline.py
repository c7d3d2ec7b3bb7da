"""How far a node is in the training, and where its cluster interrupts it."""

from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

from manyhands.nodes.guards.watched_plan import MET_END, READ_LENGTH, WatchedPlan
from manyhands.nodes.message import NOTHING
from manyhands.optim.schedule import Tick, TrainingPlan, whole_units


@dataclass(eq=False, kw_only=True)
class Timeline:
    """A node's position in the training. Its loops move it on, and its cluster sets the places where they pause."""

    plan: TrainingPlan
    completed: int = 0
    """the number of epochs or rounds that are done"""
    begun: int = 0
    """the steps of the current epoch that were done when the workers of the cluster changed"""
    progress: float = 0.0
    """the fraction of the whole training that is done, 0 to 1"""
    over: bool = False
    """whether the training has ended, perhaps before the last planned epoch or round; coordinators know it first"""
    restored: bool = False
    """whether the node continues from a checkpoint"""
    changes_at: float = inf
    """the step, counted from the start of the run, before which workers crash or return"""
    job: int = NOTHING
    """the number by which `Node.halt` can stop the next local steps. By default, they cannot be halted"""
    evaluates_after: Callable[[int], bool] = lambda completed: True
    """whether an evaluation follows after this many epochs or rounds"""
    marked_steps: Sequence[int] = ()
    """the steps after which the run evaluates a coordinator within an epoch, ascending"""
    take_snapshot: Callable[[int], None] = lambda step: None
    """the function to call after each of the `marked_steps`"""
    _reached: int = 0

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps that the node's loops take in an epoch."""
        return self.plan.steps_per_epoch

    @property
    def steps_done(self) -> int:
        """The number of steps that are done, counted from the start of the run."""
        return self.completed * self.plan.steps_per_epoch + self.begun

    @property
    def round_number(self) -> int:
        """The number of the current epoch or round, from 0."""
        return whole_units(self.plan.total, self.progress)

    @property
    def tick(self) -> Tick:
        """The time of the next step, for an optimizer that has no batch to tell it."""
        return Tick(self.round_number, max(0.0, self.progress * self.plan.total - self.round_number))

    def advance(self, share: float) -> None:
        """Set the ``share`` of the current epoch or round that is done, 0 to 1; the learning rate follows."""
        self.progress = (self.completed + share) / self.plan.total

    def reached(self, share: float | None) -> None:
        """Take the snapshots that are due when this ``share`` of the epoch is done; None: as `progress` says."""
        if not self.marked_steps:
            return
        per_epoch = self.steps_per_epoch
        epochs = self.progress * self.plan.total if share is None else self.completed + share
        steps = min(int(epochs * per_epoch + 1e-6), (self.completed + 1) * per_epoch - 1)
        marked, before = self.marked_steps, max(self._reached, self.steps_done)
        self._reached = max(before, steps)
        for step in marked[bisect(marked, before) : bisect(marked, steps)]:
            self.take_snapshot(step)

    def saved_numbers(self) -> dict[str, Any]:
        """Return what a checkpoint needs, for JSON."""
        numbers = {"completed": self.completed, "begun": self.begun, "over": self.over, "progress": self.progress}
        if isinstance(self.plan, WatchedPlan):
            numbers |= {READ_LENGTH: self.plan.was_read, MET_END: self.plan.has_met_end}
        return numbers

    def restore(self, numbers: Mapping[str, Any]) -> None:
        """Continue from the ``numbers`` of a checkpoint."""
        self.restored = True
        self.completed, self.progress = numbers["completed"], numbers["progress"]
        self.over = numbers.get("over", False)
        self.begun = numbers.get("begun", 0)
        if isinstance(self.plan, WatchedPlan):
            self.plan.was_read |= numbers.get(READ_LENGTH, True)  # earlier releases did not watch
            self.plan.has_met_end |= numbers.get(MET_END, False)
