"""The run behind a `DistributedDataParallel` that trains with ``streaming-sgd``.

The script gets to see new shared weights at the end of each backward pass outside of ``no_sync``.

If the step needs no meeting, it ends a little later, so that its message has the optimizer's update.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.safety import COMPARES_GRADIENTS
from manyhands.scripts.distribute.start.first_weights import take_first_weights
from manyhands.scripts.distribute.steps.hooks import Arguments, Closure, uncompiled, with_closure, with_gradients
from manyhands.scripts.distribute.torch_private import at_end_of_pass, base_of, count_collectives
from manyhands.scripts.distribute.watchers.mistakes import WATCHED
from manyhands.scripts.distribute.watchers.second_copies import (
    OptimizerCopyWatcher,
    may_keep_copy,
    why_replicas_must_be_equal,
)
from manyhands.scripts.distribute.watchers.watcher import StepView
from manyhands.scripts.distribute.worker import Worker
from manyhands.scripts.drop_in.habits import PassWatcher
from manyhands.scripts.drop_in.layer_calls import LayerCalls
from manyhands.scripts.drop_in.states import Gradient, Phase
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.scripts.drop_in.weight_pair import WeightPair
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal.notices import inform_on_host


class StreamingTraining(DropInTraining):
    """Follows the model of one `DistributedDataParallel`, and all optimizers that have some of its parameters.

    From its first step on, the model has a `WeightPair`. There is no way back, because the hosts' optimizers differ.
    """

    def __init__(self, worker: Worker, logger: RunLogger | None, share_buffers: Callable[[], None]) -> None:
        super().__init__(worker, logger, share_buffers)
        self._passes = PassWatcher(self._parameters, worker.warn)
        self._layer_calls = LayerCalls(self._weights.model, self._parameters, self._before_layer, self._after_layer)
        worker.hooks.callback(self._layer_calls.stop)
        self._trained_outside: set[nn.Module] = set()
        """the layers whose calls outside of the wrapper have been a part of a step's loss"""
        self._copy_watchers: dict[Optimizer, OptimizerCopyWatcher] = {}
        self._pair: WeightPair | None = None
        self._gradient = Gradient.OWN
        self._trains_in_eval_mode = False
        self._collectives = 0
        """those of the script until the optimizer's present update"""

    # ---- forward passes

    @property
    def _is_training_pass(self) -> bool:
        return torch.is_grad_enabled() and (self._weights.model.training or self._trains_in_eval_mode)

    @uncompiled
    def follows_forward(self) -> bool:
        is_running, has_streamed = super().follows_forward(), self._phase is Phase.STREAMING
        if not torch.is_grad_enabled():
            return is_running or has_streamed
        if has_streamed and not is_running:
            with self.worker.calling():  # it raises the error that has ended the run, if there was one
                raise UserError("a newer wrapper or run has taken over these parameters: train through that one")
        return is_running and self._phase is not Phase.WITHOUT_OPTIMIZER

    @uncompiled
    def enter_forward(self, inputs: object, *, is_synced: bool) -> bool:
        self._layer_calls.stop()
        if self._is_training_pass:
            self._passes.before_training_pass(inputs)
        else:
            self._passes.note_other_pass()
        if not super().enter_forward(inputs, is_synced=is_synced):
            self._begin_pass()
        return True

    def _begin_pass(self) -> None:
        if self._pair:
            self._pair.reset()
            self._end_open_step()
            self._pair.before_pass()
            if self._is_training_pass:
                self._pair.hold("forward")

    @uncompiled
    def leave_forward(self, outputs: object) -> None:
        if self._is_in_forward and self._is_training_pass:
            self._passes.after_training_pass(_reached_by_backward(outputs))
        super().leave_forward(outputs)
        if torch.is_grad_enabled():
            self._end_pass(outputs)
        if self.worker.is_running and self._phase in (Phase.AVERAGING, Phase.STREAMING):
            self._layer_calls.start()

    def _end_pass(self, outputs: object) -> None:
        if self._pair and self._pair.is_held_for("forward"):
            self._pair.let_go("forward")
            for output in _reached_by_backward(outputs):
                output.register_hook(lambda _: self._hold_for_backward())  # type: ignore[no-untyped-call]

    # ---- layers that the script calls itself

    def _before_layer(self, layer: nn.Module) -> None:
        """Give it the own weights if it has been trained like this. Otherwise, the call may be an evaluation."""
        if not self._is_training_pass:
            self._passes.note_other_pass()
        elif layer in self._trained_outside:
            self._begin_pass()
        else:
            self._passes.note_layer_outside(layer)

    def _after_layer(self, layer: nn.Module, outputs: object) -> None:
        def note_backward(_: Tensor) -> None:
            if self._is_last is not None:  # the step has a pass through the wrapper too
                self._trained_outside.add(layer)

        if layer in self._trained_outside:
            self._end_pass(outputs)
            return
        for output in _reached_by_backward(outputs):
            output.register_hook(note_backward)  # type: ignore[no-untyped-call]

    # ---- backward passes

    def _hold_for_backward(self) -> None:
        """Give the model its own weights until the running pass has ended, and with it the run's step."""
        pair = self._pair
        if pair and not pair.is_held_for("backward"):
            pair.hold("backward")
            at_end_of_pass(lambda: at_end_of_pass(lambda: pair.let_go("backward")))

    def _note_gradient(self, parameter: Tensor) -> None:
        if not self._has_begun_pass and self._follow_plain_pass():
            self._hold_for_backward()
            self._end_open_step()
        if self._pair and self._pair.is_held_for("backward") and self._is_last:
            self._gradient = Gradient.OWN
        elif self._gradient is Gradient.APPLIED:
            self._gradient = Gradient.UNSYNCED
        super()._note_gradient(parameter)

    def _end_plain_pass(self) -> None:
        if self._has_begun_pass:
            self._trains_in_eval_mode = not self._weights.model.training
        super()._end_plain_pass()

    def _after_synced_pass(self) -> None:
        self._passes.after_step(is_within_forward=self._is_in_forward)
        self._pair = self._pair or self._begin_streaming()
        with self._pair.updating_shown() as have_met:
            if have_met or self._step_needs_meeting:
                self._end_step()
            else:
                self._gradient = Gradient.OWN_IN_OPEN_STEP
                self.worker.job.hand_over_gradient()  # a rank that has changed its weights must not wait for this one

    @property
    def _step_needs_meeting(self) -> bool:
        """Then it cannot wait for the update, which one rank might skip.

        All ranks compare their first gradients, and those of a host complete their weights together.
        """
        return self._node.done <= WATCHED or self._weights.is_divided

    def _end_open_step(self) -> None:
        """End the step after the optimizer's update; if the script has skipped that, before it goes on."""
        if self._pair and self._gradient is Gradient.OWN_IN_OPEN_STEP:
            self._gradient = Gradient.OWN
            with self.worker.calling(), self._pair.holding("exchange"):
                self._end_step()

    def _begin_streaming(self) -> WeightPair:
        """Make rank 0's present weights the shared ones. As a rule, only its statistics must travel."""
        with self.worker.overheads.counting("start"):
            take_first_weights(self.worker.job, self._weights.ranks, self._weights.tensors())
        self._node.timer.lap("waiting", "for all")
        self.worker.overheads.book()
        self._step.rebase([slice(0, len(self._weights.part))])
        pair, self._phase, self._has_saved_bytes = WeightPair(self.worker), Phase.STREAMING, True
        if self._is_in_forward:
            pair.hold("forward")
        return pair

    # ---- the script's optimizers

    def _note_optimizers(self, optimizers: list[Optimizer]) -> None:
        super()._note_optimizers(optimizers)
        if self.worker.is_running and not self._optimizers:
            self._phase = Phase.WITHOUT_OPTIMIZER
            inform_on_host(
                "no optimizer has the model's parameters, so PyTorch averages the gradients until one takes a step"
            )

    def _follows(self, optimizer: Optimizer) -> bool:
        is_new, is_followed = optimizer not in self._optimizers, super()._follows(optimizer)
        if is_new and is_followed and may_keep_copy(optimizer):
            self._copy_watchers[optimizer] = OptimizerCopyWatcher(self._node, optimizer, self.worker.warn)
        return is_followed

    def _obstacle_in(self, optimizer: Optimizer) -> str:
        if isinstance(optimizer, LBFGS):
            return COMPARES_GRADIENTS
        return why_replicas_must_be_equal(optimizer, self._node.grid)

    def _note_first_optimizer(self, optimizer: Optimizer) -> None:
        if self._phase is Phase.WITHOUT_OPTIMIZER:
            self._phase = Phase.AVERAGING
        super()._note_first_optimizer(optimizer)

    def before_optimizer(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Arguments | None:
        super().before_optimizer(optimizer, arguments, named)
        if optimizer not in self._optimizers:
            return None
        self._hold_for_update()
        return with_closure(self._outside_of_update, arguments, named)

    def _hold_for_update(self) -> None:
        self._collectives = count_collectives()
        if self._pair and self._gradient is not Gradient.UNSYNCED:
            self._pair.hold("update")

    def _outside_of_update(self, closure: Closure) -> Closure:
        """Let the closure's passes run like all others. The first one may begin the streaming."""

        def wrapped() -> Any:
            if self._pair:
                self._pair.let_go("update")
            loss = closure()
            self._hold_for_update()
            return loss

        return wrapped

    def after_optimizer(self, optimizer: Optimizer) -> None:
        super().after_optimizer(optimizer)
        if (watcher := self._copy_watchers.get(optimizer)) and not watcher.is_done:
            watcher.after_step(StepView(self._node.done, has_overflowed=False, has_exchanged=False))
        if optimizer not in self._optimizers:
            return
        self._passes.after_update()
        pair = self._pair
        try:
            if count_collectives() > self._collectives:
                self.step_aside(f"the ranks communicate within the step of {type(optimizer).__name__}")
            if pair:
                pair.after_update()
                self._end_open_step()
                if self._gradient is Gradient.OWN:
                    self._gradient = Gradient.APPLIED
        finally:
            if pair:
                pair.let_go("update")

    # ---- the end

    def step_aside(self, reason: str) -> None:
        """Leave the model to PyTorch. Raises UserError if it is too late for that."""
        if self._phase is Phase.STREAMING:
            raise UserError(
                f"{self._node.strategy.name} has begun, and cannot go on, because {reason}: use the strategy all-reduce"
            )
        super().step_aside(reason)

    def end(self) -> None:
        """Leave the model with the shared weights. A rank waits only for the messages of its own steps."""
        if self._pair and self.worker.is_running:
            with suppress(RunError):  # nobody would use these messages
                self._end_open_step()
                self._node.await_mean()
        if self._pair:
            self._pair.close()
            self._pair = None
        super().end()


def _reached_by_backward(outputs: object) -> list[Tensor]:
    """If the script changes a view in place, the backward pass reaches only its base."""
    return list(with_gradients([(output, base_of(output)) for output in with_gradients(outputs)]))
