"""`Backend`: all that the laboratory asks of a cluster.

A kind of cluster is three classes: its options (`Cluster`), its `Backend`, and its `Node`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pkgutil import resolve_name
from typing import ClassVar

from manyhands.nodes.calls import CALLS, Call
from manyhands.runs.folder import RunFolder
from manyhands.strategies.auto import TrainingConditions
from manyhands.tasks.task import Task
from manyhands.trainer.choices.hardware import Hardware, choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Cluster
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.records import partition_json
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

WhenLoaded = Callable[[Task], Task]
"""gets a task before any of its functions is called, and returns the task to prepare"""


def as_it_is(task: Task) -> Task:
    return task


class Backend(ABC):
    """Runs experiments on a cluster. manyhands calls `check`, `describe` and then `run`; only `run` is required."""

    offers: ClassVar[frozenset[Call]] = frozenset()
    """the optional calls of `Node` that the cluster implements, such as ``poll``"""
    starts_processes: ClassVar[bool] = False
    """whether it sends the task to a process for each node on this machine, where each needs memory of its own"""
    begins_again: ClassVar[bool] = False
    """whether it can `run` a second time, from the start, after a `LateChange`"""
    why_runs_cannot_grow: ClassVar[str] = ""
    """why a run cannot go on to more epochs or rounds, to follow the word "because"; empty if it can"""

    def experiment_without_data(
        self, specification: Specification, task: Task | None, when_loaded: WhenLoaded
    ) -> Experiment | None:
        """The checked experiment, for a cluster whose data are elsewhere. With None, this process loads the data."""
        return None

    def check(self, experiment: Experiment) -> None:
        """Raise UserError if this cluster cannot run the experiment. This is called before any file is written."""
        specification = experiment.specification
        cluster = specification.cluster
        cluster.check(specification.nodes)
        for call, who in experiment.needs.items():
            if call not in self.offers:
                raise UserError(f"--cluster {cluster.name} cannot {CALLS[call]}, which {who} needs: choose another")

    def conditions(self, experiment: Experiment) -> TrainingConditions:
        """The times from which ``--strategy auto`` chooses. Raises UserError if they are unknown before the run."""
        raise UserError(
            "auto does not know the network of this cluster: start the run in a simulation with your --network and "
            "--profile, and use the strategy that it prints"
        )

    def as_stored(self, experiment: Experiment, folder: RunFolder) -> Experiment:
        """The experiment with what the cluster has added to its task when the run in this folder began."""
        return experiment

    def follow(self, experiment: Experiment) -> bool:
        """Do this program's part of a run whose folder another program has, and return True; otherwise return False.

        Only clusters on which several programs run the same command need this, as under torchrun.
        """
        return False

    def opened(self, experiment: Experiment, folder: RunFolder) -> AbstractContextManager[Experiment]:
        """The context of the run, whose folder is locked. It gives the experiment, with what only the cluster knows."""
        return nullcontext(experiment)

    def dismiss(self, experiment: Experiment) -> None:  # noqa: B027 - most clusters have nobody who follows
        """Tell the programs that `follow` that the run has finished already."""

    def choose_hardware(self, experiment: Experiment) -> Hardware:
        """The hardware for the `Runtime` of this process. Other processes that train choose their own."""
        return choose_hardware(experiment)

    def describe(self, runtime: Runtime) -> Json:
        """Return the cluster's entries for ``run.json``. This method may raise UserError too."""
        return runtime.hardware.to_json()

    def describe_data(self, experiment: Experiment) -> Json:
        """The content of ``partition.json``."""
        return partition_json(experiment)

    @abstractmethod
    def run(self, runtime: Runtime, run: Run) -> None:
        """Make the nodes and run the strategy on each. Record each epoch or round with a `RunWriter`."""


def backend_of(cluster: Cluster) -> Backend:
    """A new backend for a cluster."""
    make = type(cluster).backend
    backend: Backend = (resolve_name(make) if isinstance(make, str) else make)()
    return backend
