"""Notices whether your own code reads the length of a run. A run whose past depends on its length cannot grow."""

import sys
from dataclasses import fields
from types import FrameType
from typing import Any, Self

from manyhands.optim.schedule import TrainingPlan

READ_LENGTH = "read_length"
"""the entry of `Node.saved_numbers` that has `WatchedPlan.was_read`"""
MET_END = "met_end"
"""the entry that has `WatchedPlan.has_met_end`"""
_OF_THE_LENGTH = frozenset({"total", "steps", "warm_up", "lr_at"})


class WatchedPlan(TrainingPlan):
    """The plan of nodes that run your own code.

    Built-in strategies are watched too: your code may call them in ways that their `settled_steps` does not describe.
    """

    was_read = False
    """whether a strategy has read the length, or a value that follows from it"""
    has_met_end = False
    """whether `ends_after` or `ends_before` has given an answer that a longer run may not give"""

    @classmethod
    def of(cls, plan: TrainingPlan) -> Self:
        return cls(**{field.name: getattr(plan, field.name) for field in fields(plan)})

    def __getattribute__(self, name: str) -> Any:
        if name in _OF_THE_LENGTH:
            self.note_reader(sys._getframe(1))
        return super().__getattribute__(name)

    def ends_after(self, steps: int) -> bool:
        self.has_met_end |= steps >= self.steps
        return super().ends_after(steps)

    def ends_before(self, steps: int) -> bool:
        self.has_met_end |= steps > self.steps
        return super().ends_before(steps)

    def note_reader(self, reader: FrameType) -> None:
        module = reader.f_globals.get("__name__", "")
        if module.startswith("manyhands.strategies.") or not module.startswith("manyhands."):
            self.was_read = True


class WatchedProgress:
    """The attribute `Node.progress`, which is a share of the length."""

    def __get__(self, node: Any, kind: type) -> float:
        if node is None:
            return 0.0
        if isinstance(node.plan, WatchedPlan):
            node.plan.note_reader(sys._getframe(1))
        progress: float = node.timeline.progress
        return progress

    def __set__(self, node: Any, progress: float) -> None:
        node.timeline.progress = progress
