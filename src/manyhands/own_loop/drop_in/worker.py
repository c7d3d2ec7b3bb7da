"""The worker of a script whose own DDP averages the gradients."""

from collections.abc import Iterator

from manyhands.clusters.processes.account import Timestamp
from manyhands.own_loop.drop_in.choosing import DropInChooser
from manyhands.own_loop.steps.ddp import GradientMean
from manyhands.own_loop.steps.node import ScriptNode
from manyhands.own_loop.watchers.probes import LoadWatcher
from manyhands.own_loop.watchers.watcher import StepWatcher
from manyhands.own_loop.worker import Worker


class MeanOfWrapper(GradientMean):
    """Leaves the mean over all workers to the script's DDP, and only books its time."""

    def __init__(self, node: ScriptNode) -> None:
        super().__init__(node)
        self._last_gradient: Timestamp | None = None
        """None unless that DDP averages the running pass"""

    def begin(self, *, is_last: bool, over_workers: bool) -> None:
        if over_workers:
            self._last_gradient = self._node.timer.timestamp()
            self.is_averaging = is_last
        else:
            self._last_gradient = None
            super().begin(is_last=is_last, over_workers=False)

    def note_gradient(self) -> None:
        if self._last_gradient:
            self._last_gradient = self._node.timer.timestamp()
        super().note_gradient()

    def finish(self) -> None:
        """Count the time since the last gradient as exposed communication."""
        super().finish()
        if self._last_gradient and len(self._node.workers) > 1:
            self._node.timer.lap_until(self._last_gradient, "compute", "gradient")
            self._node.timer.lap("exposed", "gradient")


class LoadsWithoutProbes(LoadWatcher):
    def follow_strategy(self) -> None:
        """A `WeightPair` finds all that the script does to the weights."""


class DropInWorker(Worker):
    """Its script has a DDP on purpose, and does not name its optimizers."""

    chooser_class = DropInChooser
    gradient_mean_class = MeanOfWrapper
    load_watcher_class = LoadsWithoutProbes

    def _watchers_of_wrappers(self) -> list[StepWatcher]:
        return []

    def doubts_about_optimizer(self) -> Iterator[str]:
        yield from ()
