"""Notices whether your own code reads the length of a run. A run whose past depends on its length cannot grow."""

import sys
from dataclasses import fields
from types import FrameType
from typing import Any, Self

from manyhands.optim.schedule import TrainingPlan

READ_LENGTH = "read_length"
"""the entry of `Node.saved_numbers` that has `WatchedPlan.was_read`"""
_OF_THE_LENGTH = frozenset({"total", "steps", "warm_up", "lr_at"})


class WatchedPlan(TrainingPlan):
    """The plan of nodes that run your own code. Built-in code states what it does with the length: `settled_steps`."""

    was_read = False
    """whether your code has read the length, or a value that follows from it"""

    @classmethod
    def of(cls, plan: TrainingPlan) -> Self:
        return cls(**{field.name: getattr(plan, field.name) for field in fields(plan)})

    def __getattribute__(self, name: str) -> Any:
        if name in _OF_THE_LENGTH:
            self.note_reader(sys._getframe(1))
        return super().__getattribute__(name)

    def note_reader(self, reader: FrameType) -> None:
        if reader.f_globals.get("__name__", "").partition(".")[0] != "manyhands":
            self.was_read = True


class WatchedProgress:
    """The attribute `Node.progress`, which is a share of the length."""

    def __get__(self, node: Any, kind: type) -> float:
        if node is None:
            return 0.0  # the default of the field
        if isinstance(node.plan, WatchedPlan):
            node.plan.note_reader(sys._getframe(1))
        progress: float = node._progress
        return progress

    def __set__(self, node: Any, progress: float) -> None:
        node._progress = progress
