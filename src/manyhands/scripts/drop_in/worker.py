"""The worker of a script whose own DDP averages the gradients."""

from collections.abc import Iterator

from manyhands.clusters.processes.account import Timestamp
from manyhands.scripts.distribute.steps.states import StepEvent, StepState
from manyhands.scripts.distribute.steps.step import LoopStep
from manyhands.scripts.distribute.watchers.probes import LoadWatcher
from manyhands.scripts.distribute.watchers.watcher import StepView, StepWatcher
from manyhands.scripts.distribute.worker import Worker
from manyhands.scripts.drop_in.choosing import DropInChooser


class AveragedStep(LoopStep):
    """A step whose gradients the script's DDP averages. The strategy has nothing to do in it, and gets no turn."""

    last_gradient: Timestamp

    def begin_backward(self, *, is_last: bool) -> None:
        self._is_last_pass = is_last
        if self.state is StepState.IDLE:
            self.node.begin_step(is_before_forward=False)
            self._open_step()
            self.state = StepState.ACCUMULATING

    def note_gradient(self) -> None:
        self.last_gradient = self.node.timer.timestamp()

    def handle(self, event: StepEvent) -> None:
        """End the step with its last pass. The time since the last gradient counts as exposed communication."""
        node = self.node
        if event is StepEvent.BACKWARD_END and self._is_last_pass and len(node.workers) > 1:
            node.timer.lap_until(self.last_gradient, "compute", "gradient")
            node.timer.lap("exposed", "gradient")
        elif event is StepEvent.OPTIMIZER_END:
            node.timer.lap("compute", "gradient")
            node.end_step(None)
            self.state = StepState.IDLE
            self._report_step(StepView(node.done, has_overflowed=False, has_exchanged=False))


class LoadsWithoutProbes(LoadWatcher):
    is_done = True

    def follow_strategy(self) -> None:
        """A `WeightPair` finds all that the script does to the weights."""


class DropInWorker(Worker):
    """Its script has a DDP on purpose, and does not name its optimizers."""

    chooser_class = DropInChooser
    load_watcher_class = LoadsWithoutProbes

    @property
    def _step_class(self) -> type[LoopStep]:
        return LoopStep if self.node.capabilities.has_shared_weights else AveragedStep

    def _watchers_of_wrappers(self) -> list[StepWatcher]:
        return []

    def doubts_about_optimizer(self) -> Iterator[str]:
        yield from ()
