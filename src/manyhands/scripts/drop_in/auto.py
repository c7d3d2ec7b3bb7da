"""The run behind a `DistributedDataParallel` with ``"auto"``."""

from torch.optim import Optimizer

from manyhands.scripts.distribute.watchers.optimizer_kind import OptimizerKind
from manyhands.scripts.distribute.watchers.second_copies import why_replicas_must_be_equal
from manyhands.scripts.drop_in.choosing import DropInChooser
from manyhands.scripts.drop_in.training import DropInTraining


class AutoTraining(DropInTraining):
    """Tells the chooser what the script does."""

    @property
    def chooser(self) -> DropInChooser:
        assert isinstance(self.worker.chooser, DropInChooser)
        return self.worker.chooser

    def _note_first_optimizer(self, optimizer: Optimizer) -> None:
        super()._note_first_optimizer(optimizer)
        self.chooser.optimizer_kind = OptimizerKind(optimizer, self.worker.hooks)
        self.chooser.could_stream = not why_replicas_must_be_equal(optimizer, self._node.grid)

    def _end_step(self) -> None:
        chooser = self.chooser
        chooser.broadcast_bytes = self._broadcast_bytes
        if self.statistics and chooser.is_in_trial:  # beside compressed gradients, they cause no wait
            early = sum(buffer.nbytes for buffer in self.statistics.buffers())
            chooser.broadcast_bytes = max(0, self._broadcast_bytes - early)
        chooser.awaits_shares = bool(self.balancer and self.balancer.is_settling)
        super()._end_step()
