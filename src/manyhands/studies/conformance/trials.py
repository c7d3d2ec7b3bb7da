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
from manyhands.studies.conformance.watching import TrialBackend
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.backend import Backend
from manyhands.trainer.callback import Callback, Row
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.preparation import Preparations
from manyhands.trainer.trainer import Trainer
from manyhands.utils.config.values import accept

WORKERS, SAMPLES_EACH, LENGTH = 4, 48, 3
TASK = "mnist-mini/mlp"
UNEQUAL = "quantity:2"


def as_strategy(given: Strategy | type[Strategy] | str) -> Strategy:
    if isinstance(given, type) and issubclass(given, Strategy):
        return given()
    strategy: Strategy = accept("--strategy", Strategy, given)
    return strategy


def tiny_run(strategy: Strategy, other: Strategy | None, task: Task | str, options: dict[str, Any]) -> Specification:
    """Return a run with unequal clients, so that a wrong weight in a mean shows. Every step is evaluated."""
    is_alone = other is not None and other.name == "single"  # its batches are those of all workers together
    if other:
        strategy = traits_of(strategy).counting_in(other.unit)
    defaults: dict[str, Any] = {"device": "cpu", "kernels": "torch", "evaluate_every": "1steps"}
    if "total_batch" not in options:
        defaults["batch_size"] = 12
    if isinstance(task, str):
        defaults |= {"task": task, "test_samples": 100}
    if isinstance(task, str) or not getattr(task, "clients", ()):
        workers = accept("--workers", int, options.get("workers", 1 if strategy.name == "single" else WORKERS))
        defaults["workers"] = workers
        if isinstance(task, str):
            defaults["samples"] = SAMPLES_EACH * workers
        if "data" in strategy.supported_faults and workers > 1 and not is_alone:  # they have their own samples
            defaults["partition"] = UNEQUAL
    if not options.keys() & {"epochs", "rounds"}:
        defaults |= length_for(strategy, LENGTH)
    cluster = replace(accept("--cluster", Cluster, options.get("cluster", "simulated")).require(Simulated), threads=1)
    run = Specification(strategy=strategy, **(defaults | options | {"cluster": cluster}))
    return replace(run, total_batch=run.joint_batch) if is_alone else run


def length_for(strategy: Strategy, count: int) -> dict[str, Any]:
    """The options of a run with so many of the strategy's epochs or rounds."""
    if strategy.unit == "round":
        return {"rounds": count, "epochs": None}
    return {"rounds": None, "epochs": count}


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


class SharedWork:
    """What the runs of several checks have in common: tasks with their profiles, and the runs to compare with."""

    def __init__(self) -> None:
        self.finished: dict[tuple[str, int | None], TrainedRun] = {}
        """by the specification, and the identity of a task that has no name"""
        self._preparations: dict[object, Preparations] = {}

    def prepare(self, specification: Specification, task: Task | None) -> Experiment:
        key = (specification.task, specification.augment) if task is None else id(task)
        if key not in self._preparations:
            loaded = task or load_task(specification.task, augment=specification.augment)
            self._preparations[key] = Preparations(loaded)
        return self._preparations[key].prepare_as(Experiment, specification)


class VariantRuns:
    """The runs of a simulated specification and of its variants, each in a new folder within ``folder``.

    A ``backend`` simulates those that have the strategy of the specification.
    """

    def __init__(
        self,
        specification: Specification,
        task: Task | None,
        folder: Path,
        backend: Backend | None = None,
        shared: SharedWork | None = None,
    ) -> None:
        self.specification, self.task, self._backend = specification, task, backend
        self._shared = shared or SharedWork()
        self._folders = (folder / f"trial-{number}" for number in count())
        self._variants: dict[str, VariantRuns] = {}
        self._unused = _copy(specification.strategy)
        """the strategy as another process has it: without what a run has left on it"""

    def varied(self, **changes: Any) -> "VariantRuns":
        """Return the trials of the specification with these changes."""
        if (key := repr(changes)) not in self._variants:
            changed = replace(self.specification, **changes)
            self._variants[key] = VariantRuns(changed, self.task, next(self._folders), self._backend, self._shared)
        return self._variants[key]

    def of_other(self, other: Strategy) -> TrainedRun:
        """Return the same run with another strategy. ``single`` has one worker with the batches of all."""
        run = self.specification
        changes = length_for(other, run.total)
        if other.name == "single":
            changes |= {"workers": 1, "mesh": None, "partition": "iid", "total_batch": run.joint_batch}
        run = replace(run, strategy=other, **changes)
        key = repr(run), None if self.task is None else id(self.task)
        if key not in self._shared.finished:
            self._shared.finished[key] = self._train(run, next(self._folders), _Silent())
        return self._shared.finished[key]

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
        is_simulated = isinstance(specification.cluster, Simulated)
        backend = self._backend if specification.strategy is self.specification.strategy else None
        if is_simulated and not backend:
            backend = TrialBackend()
        trainer = Trainer(folder, backend=backend, observer=observer, unchanged=True)  # its runs change what it holds
        if is_simulated and not folder.exists() and not isinstance(observer, Interrupt):
            return TrainedRun(trainer.run(self._shared.prepare(specification, self.task)))
        return TrainedRun(trainer.run(trainer.prepare(specification, self.task, None)))


def _copy(strategy: Strategy) -> Strategy:
    try:
        return deepcopy(strategy)
    except TypeError, RuntimeError:  # it holds something like an open file
        return copy(strategy)
