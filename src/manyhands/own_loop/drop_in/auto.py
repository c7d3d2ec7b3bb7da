"""The run behind a `DistributedDataParallel` with ``"auto"``."""

from torch import Tensor
from torch.optim import Optimizer

from manyhands.clusters.processes.account import Timestamp
from manyhands.own_loop.drop_in.choosing import DropInChooser
from manyhands.own_loop.drop_in.streaming import StreamingTraining
from manyhands.own_loop.watchers.optimizer_kind import OptimizerKind


class AutoTraining(StreamingTraining):
    """Tells the chooser what the script does. A habit that would end a run of streaming SGD only rules that out."""

    _obstacle = ""
    _update_start: Timestamp | None = None
    _sample_of_pass: Tensor | None = None
    """some weights of the trial's last backward pass, until an optimizer updates them"""

    @property
    def chooser(self) -> DropInChooser:
        assert isinstance(self.worker.chooser, DropInChooser)
        return self.worker.chooser

    def rule_out_streaming(self, reason: str) -> None:
        if self._streams:
            super().rule_out_streaming(reason)
        self._obstacle = self._obstacle or reason

    @property
    def _may_stream(self) -> bool:
        return self._streams or self.chooser.is_in_trial

    @property
    def _step_needs_meeting(self) -> bool:
        return super()._step_needs_meeting or self.chooser.meets_after_next_step

    def _wait_for_optimizer(self) -> None:
        """Compressed gradients need none."""

    def _note_first_optimizer(self, optimizer: Optimizer) -> None:
        super()._note_first_optimizer(optimizer)
        self.chooser.optimizer_kind = OptimizerKind(optimizer, self.worker.hooks)

    def _hold_for_update(self) -> None:
        if self._sample_of_pass is not None:
            self.chooser.facts.disturbs_weights |= (self.chooser.sample() != self._sample_of_pass).any()
        super()._hold_for_update()
        self._update_start = self._node.timer.timestamp() if self.chooser.is_in_trial else None

    def after_optimizer(self, optimizer: Optimizer) -> None:
        if optimizer in self._optimizers:
            self._sample_of_pass = None
            if self._update_start:
                self.chooser.note_update(self._update_start)
            self._update_start = None
        super().after_optimizer(optimizer)

    def _end_step(self) -> None:
        facts = self.chooser.facts
        facts.broadcast_bytes = self._broadcast_bytes
        if self.statistics and self.chooser.is_in_trial:  # beside compressed gradients, they cause no wait
            early = sum(buffer.nbytes for buffer in self.statistics.buffers())
            facts.broadcast_bytes = max(0, self._broadcast_bytes - early)
        facts.awaits_shares = bool(self.balancer and self.balancer.is_settling)
        facts.updates = self._passes.updates
        facts.has_resumed = self._snapshots.has_resumed
        facts.why_not_streaming = self._obstacle or self._passes.habit
        if not (self._optimizers or facts.why_not_streaming):
            facts.why_not_streaming = "no optimizer has the model's parameters"
        super()._end_step()
        self.link = self.chooser.link
        may_begin_streaming = self.chooser.is_in_trial and not self._streams
        self._sample_of_pass = self.chooser.sample() if may_begin_streaming else None
