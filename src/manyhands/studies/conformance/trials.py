"""Trains one specification in all the ways that should give the same result."""

from collections.abc import Sequence
from copy import copy, deepcopy
from dataclasses import replace
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

from manyhands import lab
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.runs import TrainedRun
from manyhands.tasks.task import Task
from manyhands.trainer.backend import Backend
from manyhands.trainer.callback import Callback, Row
from manyhands.trainer.cluster import Processes
from manyhands.trainer.specification import Specification
from manyhands.trainer.trainer import Trainer


class _Silent(Callback):
    def on_poor_result(self, warning: str) -> None:
        """A trial is too short to learn much."""


class Interrupt(_Silent):
    """Interrupts a run, as Ctrl-C would, when so many epochs or rounds are done but not yet saved."""

    def __init__(self, completed: int) -> None:
        self.completed, self.has_interrupted = completed, False

    def on_evaluation(self, row: Row) -> None:
        if row["completed"] == self.completed:
            self.has_interrupted = True
            raise KeyboardInterrupt


class VariantRuns:
    """The runs of a simulated specification and of its variants, each in a new folder within ``folder``.

    A ``backend`` simulates those that have the strategy of the specification.
    """

    def __init__(
        self, specification: Specification, task: Task | None, folder: Path, backend: Backend | None = None
    ) -> None:
        self.specification, self.task, self._backend = specification, task, backend
        self._folders = (folder / f"trial-{number}" for number in count())
        self._unused = _copy(specification.strategy)
        """the strategy as another process has it: without what a run has left on it"""

    def varied(self, **changes: Any) -> "VariantRuns":
        """Return the trials of the specification with these changes."""
        return VariantRuns(replace(self.specification, **changes), self.task, next(self._folders), self._backend)

    @cached_property
    def reference(self) -> TrainedRun:
        """The run that the others are compared with."""
        return self.train()

    def train(self, **changes: Any) -> TrainedRun:
        """A new run, with these changes of the specification."""
        return self._train(replace(self.specification, **changes), next(self._folders), _Silent())

    def on_processes(self) -> TrainedRun:
        return self.train(strategy=self._unused, cluster=Processes(threads=1))

    def replayed(self, real: TrainedRun) -> TrainedRun:
        """A simulated run with the order of messages that a real one had."""
        return TrainedRun(
            lab.replay(real.folder, task=self.task, out=next(self._folders), observer=_Silent(), trust=True)
        )

    def resumed(self, stops: Sequence[int]) -> TrainedRun:
        """A run that was interrupted at the end of each of these epochs or rounds, and had to repeat them."""
        folder = next(self._folders)
        for interrupt in map(Interrupt, stops):
            try:
                self._train(replace(self.specification, strategy=_copy(self._unused)), folder, interrupt)
            except KeyboardInterrupt:
                if not interrupt.has_interrupted:  # the user has
                    raise
        return self._train(replace(self.specification, strategy=_copy(self._unused)), folder, _Silent())

    def _train(self, specification: Specification, folder: Path, observer: Callback) -> TrainedRun:
        backend = self._backend if specification.strategy is self.specification.strategy else None
        trainer = Trainer(folder, backend=backend, observer=observer, unchanged=True)  # its runs change what it holds
        return TrainedRun(trainer.run(trainer.prepare(specification, self.task, None)))


def _copy(strategy: Strategy) -> Strategy:
    try:
        return deepcopy(strategy)
    except (TypeError, RuntimeError):  # it holds something like an open file
        return copy(strategy)
