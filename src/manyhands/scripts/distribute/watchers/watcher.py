"""The interface and the tools of all that looks at a script's steps without taking part in them."""

import gc
from typing import NamedTuple

from manyhands.scripts.job.place import SKIPS_CHECKS
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import notify

OVERRULE = f"If that is intended, give launch --skip-checks, or set {SKIPS_CHECKS}=1"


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

    def follow_strategy(self) -> None:
        """Set `is_done` for the node's present strategy, at the start and whenever ``auto`` has changed it."""

    def before_step(self) -> None:
        """Look at the model when the first backward pass of a step begins, before any gradient travels."""

    def after_step(self, step: StepView) -> None:
        """Look at a step that has ended, together with its exchange."""

    def after_change(self, *, is_exchange: bool) -> None:
        """Note that the strategy has changed the weights, or else that the run goes on from the present ones."""


class RunWarnings:
    """Shows each warning once, and keeps it for ``run.json``."""

    def __init__(self, rank: int, *, skips_checks: bool = False) -> None:
        self._rank, self._skips_checks = rank, skips_checks
        self.shown: list[str] = []

    def __call__(self, warning: str) -> None:
        if warning not in self.shown:
            self.shown.append(warning)
            notify(warning)

    def for_all(self, warning: str) -> None:
        """Warn of something that all ranks notice. Only the first shows it."""
        if self._rank == 0:
            self(warning)

    def stop(self, reason: str) -> None:
        """Raise UserError, because the result would be wrong. With ``--skip-checks``, only warn."""
        if not self._skips_checks:
            raise UserError(f"{reason}. {OVERRULE}")
        self(reason)


def instances[T](kind: type[T]) -> list[T]:
    """Find all objects of this class or a subclass, also those that the script has not given to the run."""
    kinds = [kind]
    for known in kinds:
        kinds.extend(known.__subclasses__())
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds]
