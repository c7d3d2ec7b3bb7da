"""The interface and the tools of all that looks at a script's steps without taking part in them."""

import gc
from typing import NamedTuple, TypeVar

from manyhands.clusters.processes.notices import notify

T = TypeVar("T")


class StepView(NamedTuple):
    """What a watcher learns about a step that has ended."""

    number: int
    """from 1"""
    has_overflowed: bool
    """whether the optimizer has skipped it for that reason"""
    has_exchanged: bool
    """whether the strategy has changed the weights at its end"""


class StepWatcher:
    """A watcher may read the model, warn, or raise an error. It has no reference to the step, so cannot change that."""

    is_done = False
    """set this when further steps are of no interest"""

    def after_step(self, step: StepView) -> None:
        """Look at a step that has ended, together with its exchange."""

    def after_change(self, *, is_exchange: bool) -> None:
        """Note that the strategy has changed the weights, or else that the run goes on from the present ones."""


class RunWarnings:
    """Shows each warning once, and keeps it for ``run.json``."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self.shown: list[str] = []

    def __call__(self, warning: str) -> None:
        if warning not in self.shown:
            self.shown.append(warning)
            notify(warning)

    def for_all(self, warning: str) -> None:
        """Warn of something that all ranks notice. Only the first shows it."""
        if self._rank == 0:
            self(warning)


def instances(kind: type[T]) -> list[T]:
    """Find all objects of this class or a subclass, also those that the script has not given to the run."""
    kinds = [kind]
    for known in kinds:
        kinds.extend(known.__subclasses__())
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds]
