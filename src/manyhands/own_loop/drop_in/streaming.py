"""The run behind a `DistributedDataParallel` that trains with ``streaming-sgd``, or may choose to.

The script gets to see new shared weights at the end of each backward pass outside of ``no_sync``.

If the step needs no meeting, it ends a little later, so that its message has the optimizer's update.
"""

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from manyhands.clusters.processes.notices import inform_on_host
from manyhands.own_loop.checks import parameters_of
from manyhands.own_loop.choosing import MOST_TRIAL_STEPS
from manyhands.own_loop.drop_in.habits import PassWatcher
from manyhands.own_loop.drop_in.snapshots import SnapshotCheck
from manyhands.own_loop.drop_in.training import DropInTraining
from manyhands.own_loop.drop_in.weight_pair import WeightPair
from manyhands.own_loop.link import measure_link
from manyhands.own_loop.run_logger import RunLogger
from manyhands.own_loop.startup import take_first_weights
from manyhands.own_loop.steps.hooks import Arguments, Closure, uncompiled, with_closure, with_gradients
from manyhands.own_loop.torch_private import at_end_of_pass, base_of, count_collectives
from manyhands.own_loop.watchers.mistakes import WATCHED
from manyhands.own_loop.watchers.optimizer_kind import OptimizerKind
from manyhands.own_loop.watchers.second_copies import OptimizerCopyWatcher, why_replicas_must_be_equal
from manyhands.own_loop.watchers.watcher import StepView
from manyhands.own_loop.worker import Worker
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import RunError, UserError

STEPS_WITH_MEETINGS = 1 + max(WATCHED, MOST_TRIAL_STEPS)
"""the first ones, in which the ranks may compare their gradients and times"""


class StreamingTraining(DropInTraining):
    """Follows the model of one `DistributedDataParallel`, and all optimizers that have some of its parameters.

    While the strategy is all-reduce, PyTorch does the work, and the run only keeps the accounts. Once it *streams*,
    the model has a `WeightPair`, and there is no way back, because the optimizers of the hosts differ.
    """

    _streamed: ClassVar = WeakIdKeyDictionary()
    """has as keys the parameters that have streamed, through whichever wrapper"""

    def __init__(
        self, worker: Worker, logger: RunLogger | None, snapshots: SnapshotCheck, share_buffers: Callable[[], None]
    ) -> None:
        super().__init__(worker, logger, snapshots, share_buffers)
        self._passes = PassWatcher(self._parameters, worker.warn)
        self._optimizers = weakref.WeakSet[Optimizer]()
        self._copy_watchers: dict[Optimizer, OptimizerCopyWatcher] = {}
        """those that are not done"""
        self._pair: WeightPair | None = None
        self._has_optimizer = self._has_streamed = self._trains_in_eval_mode = False
        self._has_updated = self._is_step_open = False
        self._has_own_gradient = True
        """false if the script trains past the wrapper, or only in ``no_sync``. Its updates then change what it sees"""
        self._collectives = 0
        """those of the script until the optimizer's present update"""
        if worker.chooser and any(parameter in self._streamed for parameter in self._parameters):
            worker.chooser.keep_streaming()
        self._link = worker.chooser.link if worker.chooser else None
        if self._streams and not self._link:
            self._link = measure_link(self._weights.ranks, self._weights.device, self._gradient_bytes)

    @property
    def _streams(self) -> bool:
        return bool(self._node.capabilities.has_shared_weights)

    # ---- forward passes

    @uncompiled
    def follows_forward(self) -> bool:
        is_running = super().follows_forward()
        if not torch.is_grad_enabled():
            self._passes.note_pass_without_gradients()
            return is_running or self._has_streamed
        if self._has_streamed and not is_running:
            with self.worker.calling():  # it raises the error that has ended the run, if there was one
                raise UserError("a newer wrapper or run has taken over these parameters: train through that one")
        return is_running and self._has_optimizer

    @uncompiled
    def enter_forward(self, inputs: object, *, is_synced: bool) -> bool:
        if super().enter_forward(inputs, is_synced=is_synced):
            return True
        if self._pair:
            self._pair.reset()
            self._end_open_step()
            self._pair.take_changes()
            if self._weights.model.training or self._trains_in_eval_mode:
                self._pair.hold("forward")
                self._passes.before_training_pass(inputs)
        return self._streams

    def after_forward(self, outputs: object) -> None:
        super().after_forward(outputs)
        if self._pair and self._pair.is_held_for("forward"):
            self._pair.let_go("forward")
            # If the script changes a view in place, the backward pass reaches only its base.
            reached = list(with_gradients([(output, base_of(output)) for output in with_gradients(outputs)]))
            self._passes.after_training_pass(reached)
            for output in reached:
                output.register_hook(lambda _: self._hold_for_backward())  # type: ignore[no-untyped-call]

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
            self._has_own_gradient, self._has_updated = True, False
        elif self._has_updated:
            self._has_own_gradient = False
        super()._note_gradient(parameter)

    def _end_plain_pass(self) -> None:
        if self._has_begun_pass:
            self._trains_in_eval_mode = not self._weights.model.training
        super()._end_plain_pass()

    def _after_synced_pass(self) -> None:
        if not self._streams:
            super()._after_synced_pass()
            return
        self._passes.after_step(is_within_forward=self._is_in_forward)
        self._pair = self._pair or self._begin_streaming()
        with self._pair.updating_shown() as have_met:
            # The ranks of a host complete their weights together, and one of them might skip its update.
            if have_met or self._node.done < STEPS_WITH_MEETINGS or self._weights.is_divided:
                self._end_step()
            else:
                self._is_step_open = True
                self.worker.job.hand_over_gradient()  # a rank that has changed its weights must not wait for this one

    def _end_open_step(self) -> None:
        """End the step after the optimizer's update; if the script has skipped that, before it goes on."""
        if self._pair and self._is_step_open:
            self._is_step_open = False
            with self.worker.calling(), self._pair.holding("exchange"):
                self._end_step()

    def _begin_streaming(self) -> WeightPair:
        """Make rank 0's present weights the shared ones. As a rule, only its statistics must travel."""
        with self.worker.overheads.counting("start"):
            take_first_weights(self.worker.job, self._weights.ranks, self._weights.tensors())
        self._node.timer.lap("waiting", "for all")
        self.worker.overheads.book()
        self._step.rebase([slice(0, len(self._weights.part))])
        pair, self._has_streamed = WeightPair(self.worker), True
        for parameter in self._parameters:
            self._streamed[parameter] = True
        if self._is_in_forward:
            pair.hold("forward")
        return pair

    # ---- the script's optimizers

    def _note_optimizers(self, optimizers: list[Optimizer]) -> None:
        """The first gradient comes before any step hook."""
        for optimizer in filter(self._follows, optimizers):
            self._snapshots.note_optimizer(optimizer)
        if self.worker.is_running and not self._has_optimizer:
            inform_on_host(
                "no optimizer has the model's parameters, so PyTorch averages the gradients until one takes a step"
            )

    def _follows(self, optimizer: Optimizer) -> bool:
        """Whether this optimizer is one of the run's. A new one may end the run."""
        if optimizer in self._optimizers:
            return True
        if not self.worker.is_running or self._parameters.isdisjoint(parameters_of(optimizer)):
            return False
        problem = why_replicas_must_be_equal(optimizer, self._node.grid)
        if isinstance(optimizer, LBFGS):
            problem = "LBFGS, which compares the gradients of several passes"
        if problem:
            self.step_aside(f"the script trains with {problem}")
            return False
        if self._logger and not self._has_optimizer:
            self._logger.note_optimizer(optimizer)
        if self.worker.chooser and not self._has_optimizer:
            self.worker.chooser.optimizer_kind = OptimizerKind(optimizer, self.worker.hooks)
        self._optimizers.add(optimizer)
        self._copy_watchers[optimizer] = OptimizerCopyWatcher(self._node, optimizer, self.worker.warn)
        self._has_optimizer = True
        return True

    def before_optimizer(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Arguments | None:
        """The step pre-hook, for any optimizer of the process."""
        if not self._follows(optimizer):
            return None
        self._hold_for_update()
        return with_closure(self._outside_of_update, arguments, named)

    def _hold_for_update(self) -> None:
        self._collectives = count_collectives()
        if self._pair and self._has_own_gradient:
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
        """The step post-hook, for any optimizer of the process."""
        if (watcher := self._copy_watchers.pop(optimizer, None)) and not watcher.is_done:
            watcher.after_step(StepView(self._node.done, has_overflowed=False, has_exchanged=False))
            self._copy_watchers[optimizer] = watcher
        if optimizer not in self._optimizers:
            return
        pair, may_stream = self._pair, self._streams or (self.worker.chooser and not self.worker.chooser.choice)
        try:
            if may_stream and self._node.grid.workers > 1 and count_collectives() > self._collectives:
                self.step_aside(f"the ranks communicate within the step of {type(optimizer).__name__}")
            if pair:
                self._has_updated = True
                pair.after_update()
                self._end_open_step()
        finally:
            if pair:
                pair.let_go("update")

    # ---- the end

    def step_aside(self, reason: str) -> None:
        """Leave the model to PyTorch. Raises UserError if it is too late for that."""
        if self._has_streamed:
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

    def _comparison_with_ddp(self) -> str:
        if not (self._has_streamed and self._link):
            return super()._comparison_with_ddp()
        waiting = format_seconds(self._node.done * self._link.exchange_seconds)
        return f"; DDP would have sent {self._sent_by_ddp()}, and waited up to {waiting} for that"
