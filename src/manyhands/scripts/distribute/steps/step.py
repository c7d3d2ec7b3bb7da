"""One step of a script, as a state machine: backward passes, perhaps an exchange, and ``optimizer.step()``.

A strategy that reads the gradient gets it at the end of the last backward pass, so before the script clips it. Other
strategies go on only when the optimizer steps.

After an overflow, a GradScaler never calls the optimizer, and the other ranks would wait for this one. So the step ends
without the optimizer, and still counts. If all workers know of the overflow, it ends with its backward pass. If only
this worker's own gradient has overflowed, it ends when the script calls its scaler, and the other workers take it.
"""

from collections.abc import Callable, Sequence
from itertools import compress
from math import inf
from typing import Any, NamedTuple, Protocol

from torch import Tensor
from torch.optim import Optimizer

from manyhands.scripts.distribute.steps import rewind
from manyhands.scripts.distribute.steps.ddp import GradientMean
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.overflows import Overflows
from manyhands.scripts.distribute.steps.states import StepEvent as Event
from manyhands.scripts.distribute.steps.states import StepState as State
from manyhands.scripts.distribute.steps.turns import UNREAD
from manyhands.scripts.distribute.steps.unused import UnusedParameters
from manyhands.scripts.distribute.watchers.probes import LoadWatcher
from manyhands.scripts.distribute.watchers.watcher import StepView, StepWatcher
from manyhands.strategies import Strategy
from manyhands.strategies.helpers.capabilities import Capabilities
from manyhands.updates.compression import UnbiasedCompression, Uncompressed
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import is_recording

IDLE, ACCUMULATING, COMPLETE, EXCHANGED = State.IDLE, State.ACCUMULATING, State.COMPLETE, State.EXCHANGED
RESTORED, OVERFLOWED, UPDATING, SKIPPED = State.RESTORED, State.OVERFLOWED, State.UPDATING, State.SKIPPED
LOCAL = (ACCUMULATING, COMPLETE, OVERFLOWED)
"""the states in which a step has a gradient that the strategy has not got"""
OUTSIDE = (IDLE, SKIPPED)
"""the states in which no step is under way"""


class StepTransition(NamedTuple):
    """In one of the ``states``, the ``event`` runs the ``action``, and leads to the ``target``; None keeps the state.

    If the action returns another event, the transition of that event applies instead.
    """

    states: Sequence[State]
    event: Event
    action: Callable[["LoopStep"], Event | None] | None
    target: State | None


def transitions() -> list[StepTransition]:
    """Return the table of transitions. If it has no row for an event of the script, the step ignores that event."""
    row, step = StepTransition, LoopStep
    return [
        # An ordinary step.
        row([IDLE], Event.BACKWARD, step._begin_backward, ACCUMULATING),
        row(LOCAL, Event.BACKWARD, step._begin_backward, None),
        row(LOCAL, Event.BACKWARD_END, step._check_gradient, COMPLETE),
        row(LOCAL, Event.NOT_LAST_PASS, None, None),
        row(LOCAL, Event.EXCHANGE_DUE, step._exchange_gradient, EXCHANGED),
        row(LOCAL, Event.STRATEGY_STEPPED, step._end_step, SKIPPED),
        row([IDLE, *LOCAL, EXCHANGED], Event.OPTIMIZER_STEP, step._begin_update, UPDATING),
        row([*LOCAL, EXCHANGED, UPDATING], Event.OPTIMIZER_END, step._end_step, IDLE),
        # An overflow that all workers know of.
        row(LOCAL, Event.OVERFLOW_EVERYWHERE, step._skip_step, SKIPPED),
        row([SKIPPED], Event.BEFORE_BACKWARD, step._check_overflow, None),
        row([SKIPPED], Event.OVERFLOW_GONE, None, IDLE),
        row([SKIPPED], Event.BACKWARD_END, step._ignore_gradient, None),
        row([SKIPPED], Event.OPTIMIZER_STEP, step._check_for_new_gradient, None),
        row([SKIPPED], Event.NEW_GRADIENT, step._begin_update, UPDATING),
        row(OUTSIDE, Event.OPTIMIZER_END, step._ignore_gradient, IDLE),
        # An overflow at this worker only.
        row(LOCAL, Event.OVERFLOW_HERE, None, OVERFLOWED),
        row([OVERFLOWED], Event.SCALER_STEP, step._skip_step, SKIPPED),
        row([ACCUMULATING, COMPLETE], Event.SCALER_STEP, step._check_unsynced_gradient, None),
        row([ACCUMULATING, COMPLETE], Event.SCALER_SKIPS, step._skip_step, SKIPPED),
        row([OVERFLOWED], Event.BEFORE_BACKWARD, step._check_overflow, None),
        row([OVERFLOWED], Event.OVERFLOW_GONE, None, COMPLETE),
        # The script goes on without scaler.step(). The step counts only if some rank takes it.
        row([COMPLETE], Event.NEXT_PASS, step._check_own_gradient_cleared, None),
        row([OVERFLOWED], Event.NEXT_PASS, step._wait_for_others, None),
        row([COMPLETE, OVERFLOWED], Event.MEETING, step._wait_for_others, None),
        row([COMPLETE, OVERFLOWED], Event.CLEARED, step._ask_if_all_skip, None),
        row([COMPLETE, OVERFLOWED], Event.SCALER_UPDATE, step._ask_if_all_skip, None),
        row([COMPLETE, OVERFLOWED], Event.ALL_SKIPPED, step._drop_loss, ACCUMULATING),
        row([OVERFLOWED], Event.OTHERS_WENT_ON, step._skip_step, SKIPPED),
        row([COMPLETE], Event.OTHERS_WENT_ON, None, None),
        # The script drops an exchanged gradient, or adds to it. The strategy then repeats the step.
        row([EXCHANGED], Event.BEFORE_BACKWARD, step._check_cleared, None),
        row([EXCHANGED], Event.CLEARED, step._repeat_step, ACCUMULATING),
        row([EXCHANGED], Event.BACKWARD, step._add_to_exchanged, ACCUMULATING),
        row([RESTORED], Event.BEFORE_BACKWARD, step._allow_adding_to_restored, ACCUMULATING),
        row([RESTORED], Event.OPTIMIZER_STEP, step._refuse_restored, None),
        # The optimizer calls its closure again.
        row([UPDATING], Event.BACKWARD, step._begin_closure_pass, None),
        row([UPDATING], Event.BACKWARD_END, step._end_closure_pass, None),
        # Calls that are no part of a step.
        row([*OUTSIDE, *LOCAL, EXCHANGED, RESTORED], Event.NO_GRADIENT, step._ignore_gradient, IDLE),
        row([IDLE, *LOCAL, EXCHANGED], Event.NO_STEP_LEFT, None, IDLE),
    ]


class OtherRanks(Protocol):
    """How a step meets the other ranks; see `ScriptJob`.

    The first two calls only say how far this rank has come. The two questions wait until all ranks have asked, and
    return False as soon as one hands over its gradient instead. `explain` raises RunError if a rank is lost.
    """

    def begin_step(self) -> None: ...
    def hand_over_gradient(self) -> None: ...
    def all_skip_step(self) -> bool: ...
    def all_stay_in_step(self) -> bool: ...
    def explain(self, error: RuntimeError) -> None: ...


class LoopStep:
    """Takes the events of a script's loop, and gives the strategy of the ``node`` its turns.

    ``on_end`` is called after each step, when the ``watchers`` and ``loads`` have seen it.
    """

    def __init__(
        self,
        node: ScriptNode,
        others: OtherRanks,
        optimizer: Optimizer,
        *,
        mean: GradientMean,
        overflows: Overflows,
        loads: LoadWatcher,
        watchers: Sequence[StepWatcher],
        on_end: Callable[[], None],
    ) -> None:
        self.node, self.optimizer, self.overflows = node, optimizer, overflows
        self._others, self._loads, self._watchers, self._on_end = others, loads, [*watchers, loads], on_end
        self._weights, self._mean, self._unused = node.shared, mean, UnusedParameters(node)
        self._exchanged_ids = set(map(id, node.shared.parameters))
        self.state = IDLE
        self._is_last_pass = False
        """whether the running backward pass is outside of ``no_sync``"""
        self._has_unsynced_gradient = False
        """whether the gradient has grown since the last such pass, also in a pass that the run does not follow"""
        self._loss: Tensor | None = None
        """the sum of the step's losses, as far as the script has told them"""
        self._was_averaged = False
        """whether DDP has averaged the optimizer's present gradient over the workers"""
        self._own_rates: list[Any] = []
        """the optimizer's learning rates, while it steps with those that the strategy has scaled"""
        self._ended: StepView | None = None
        """the step that the current transition has ended"""
        node.on_exchange = lambda: self._report_change(is_exchange=True)
        self._follow_strategy()

    # ---- what the hooks call

    def handle(self, event: Event) -> None:
        """Follow the `transitions`. If an action raises an error, the state stays as it was."""
        if event is Event.BEFORE_BACKWARD:
            self._mean.before_backward()
        try:
            transition = _TABLE.get((self.state, event))
            while transition and transition.action and (finding := transition.action(self)):
                transition = _TABLE[self.state, finding]
            if transition and transition.target:
                self.state = transition.target
            if ended := self._ended:
                self._ended = None
                self._report_step(ended)
        except RuntimeError as error:
            self._others.explain(error)
            raise

    def before_pass(self, *, is_forward: bool) -> None:
        """Handle `NEXT_PASS`, and let the strategy run until it needs the gradient."""
        self.handle(Event.NEXT_PASS)
        try:
            self.notice_loading(may_wait=True)
            self.node.begin_step(is_before_forward=is_forward)
        except RuntimeError as error:
            self._others.explain(error)
            raise

    def begin_backward(self, *, is_last: bool) -> None:
        """Handle `BACKWARD`, and send what is held back. ``is_last``: whether the pass is outside of ``no_sync``."""
        self._is_last_pass = is_last
        is_exact_mean = self.node.request.kind == "mean gradient" and self.node.compressor.is_exact
        if is_recording(self._weights.device) and len(self.node.workers) > 1 and not is_exact_mean:
            raise UserError(
                f"a CUDA graph would repeat this step without {self.node.strategy.name}: record only the model, with "
                "torch.cuda.make_graphed_callables, or use all-reduce without compression"
            )
        if self.node.storage.posted and self.node.swaps.holds_back:
            self.node.swaps.release()
        self.handle(Event.BACKWARD)

    def abort_backward(self) -> None:
        """Stop averaging a backward pass that has raised an error."""
        self._mean.reset()

    def note_gradient(self) -> None:
        """Note that a parameter has got a gradient, in whatever backward pass."""
        self._has_unsynced_gradient = True
        if self._mean.is_averaging:
            self._mean.note_gradient()

    def note_loss(self, loss: Tensor) -> None:
        """Add the loss of a backward pass to that of the step. The script may have dropped the earlier passes."""
        has_gradient = any(parameter.grad is not None for parameter in self._weights.parameters)
        if self._loss is None or self.state in OUTSIDE or not has_gradient:
            self._loss = loss.detach().float()
        elif self.state is not UPDATING:
            self._loss = self._loss + loss.detach().float()

    # ---- actions: backward passes

    def _begin_backward(self) -> Event | None:
        """Begin the step if it is new, and let DDP average this pass if that is needed."""
        self.node.begin_step(is_before_forward=False)
        kind = self.node.request.kind
        if kind == "nothing":
            return Event.NO_STEP_LEFT
        if self.state is IDLE:
            self._open_step()
        self._has_unsynced_gradient = True
        if kind == "mean gradient" or self._weights.is_divided:
            self._mean.begin(is_last=self._is_last_pass, over_workers=kind == "mean gradient")
        return None

    def _open_step(self) -> None:
        """Tell the other ranks that a step has begun."""
        if self.node.request.kind == "step":
            raise self.node.cannot("takes a step without a new gradient")
        for watcher in self._watchers:
            if not watcher.is_done:
                watcher.before_step()
        self._others.begin_step()

    def _check_gradient(self) -> Event | None:
        """Wait for DDP, and find out what must happen to the complete gradient."""
        if not self._is_last_pass:
            return Event.NOT_LAST_PASS
        if was_averaged := self._mean.is_averaging:
            self._mean.finish()
        self._has_unsynced_gradient = False
        if self.node.request.reads:
            return Event.OVERFLOW_EVERYWHERE if self.overflows.at_any_worker() else Event.EXCHANGE_DUE
        if self.overflows.scaler_will_skip(must_be_finite=was_averaged and bool(self.node.compressor.gradient_coder())):
            return Event.OVERFLOW_HERE if self._may_skip_alone else Event.OVERFLOW_EVERYWHERE
        return None

    def _exchange_gradient(self) -> Event | None:
        """Give the strategy the gradient without the scaler's factor, and the model the one that it returns."""
        node, scale = self.node, self.overflows.scale
        gradient = self._weights.gradient()
        rewind.remember_state(node)
        self._others.hand_over_gradient()
        with self._unused.staying_unused():
            node.take_turn("gradient", gradient if scale == 1 else gradient.div_(scale))
            if node.request.kind != "step":
                self.optimizer.zero_grad()
                return Event.STRATEGY_STEPPED
            self._weights.set_gradient(node.request.gradient if scale == 1 else node.request.gradient * scale)
        cannot_repeat = node.loops_over_epochs  # and the script may drop a gradient that is not finite
        if self.overflows.scaler_will_skip() or (cannot_repeat and not self.overflows.is_finite()):
            return Event.OVERFLOW_EVERYWHERE
        return None

    def _ignore_gradient(self) -> None:
        """Note that no step needs the present gradient."""
        self._has_unsynced_gradient = False

    # ---- actions: the optimizer

    def _begin_update(self) -> Event | None:
        """Check that the optimizer may step, and let the strategy run until it asks for that step."""
        node, groups = self.node, self.optimizer.param_groups
        self.notice_loading()
        node.begin_step(is_before_forward=False)
        if node.request.kind == "nothing":
            raise node.no_step_left()
        needs_exchange = node.request.kind != "local gradient"
        if (needs_exchange or self._weights.is_divided) and not self._is_complete:
            if not self._weights.has_zero_gradient():
                who = node.strategy.name if needs_exchange else "the ranks of a worker"
                raise UserError(
                    f"{who} must exchange the gradients before optimizer.step(): {node.hints.complete_gradient}"
                )
            if needs_exchange:
                return Event.NO_GRADIENT
        trained = (id(parameter) for group in groups for parameter in group["params"] if parameter.grad is not None)
        if not self._exchanged_ids.issuperset(trained):
            raise UserError(
                "the optimizer trains a parameter that was frozen or missing when the run began: "
                f"{node.hints.start_again}"
            )
        if self.state in OUTSIDE:
            self._open_step()
        self._was_averaged = node.request.kind == "mean gradient"
        if node.request.kind != "step":
            self._others.hand_over_gradient()
            node.take_turn("gradient")
        if node.request.scale != 1:
            self._own_rates = [group["lr"] for group in groups]
            for group in groups:
                group["lr"] = group["lr"] * node.request.scale
        return None

    def _end_step(self, *, has_overflowed: bool = False) -> None:
        """Count the step, and let the strategy finish it. Strategies that exchange weights do so now."""
        for group, rate in zip(self.optimizer.param_groups, self._own_rates, strict=False):
            group["lr"] = rate
        self._own_rates, self._has_unsynced_gradient = [], False
        loss, self._loss = self._loss, None
        has_exchanged = self.node.end_step(None if loss is None else loss / self.overflows.scale)
        self._ended = StepView(self.node.done, has_overflowed=has_overflowed, has_exchanged=has_exchanged)

    def _begin_closure_pass(self) -> None:
        """Average a further gradient that the optimizer asks its closure for, as LBFGS does."""
        if self.node.request.gradient is not UNREAD:
            raise self.node.cannot_repeat_closure()
        self._mean.begin(is_last=True, over_workers=self._was_averaged)

    def _end_closure_pass(self) -> None:
        if self._mean.is_averaging:
            self._mean.finish()

    # ---- actions: overflows

    def _skip_step(self) -> None:
        """End the step without the optimizer. The strategy goes through it too, so that no other rank waits.

        It may want to read the gradient, wait for one that it leaves in the model, or have asked for the step already.
        """
        node = self.node
        if node.request.reads:  # it gets zeros, because the overflow would ruin what it remembers
            node.overflow_placeholder = node.zeros.clone()
            self._others.hand_over_gradient()
            node.take_turn("gradient", node.overflow_placeholder)
            self._weights.set_gradient(node.zeros + inf)  # so that all scalers back off
        elif node.request.kind != "step":
            self.notice_loading()
            node.begin_step(is_before_forward=False)
            self._others.hand_over_gradient()
            node.take_turn("gradient")
        node.count(overflows=1)
        self.overflows.note_skip()
        self._end_step(has_overflowed=True)
        node.overflow_placeholder = None

    def _check_overflow(self) -> Event | None:
        return Event.OVERFLOW_GONE if self.overflows.is_finite() else None

    def _check_for_new_gradient(self) -> Event | None:
        """Tell a new step from the skipped one, because a scaler calls a fused optimizer even after an overflow."""
        return Event.NEW_GRADIENT if self._has_unsynced_gradient else None

    def _check_unsynced_gradient(self) -> Event | None:
        """Look for an overflow in passes that no complete one has followed. DDP within a worker needs such a pass."""
        if self._may_skip_alone and self._has_unsynced_gradient and not self._weights.is_divided:
            return Event.SCALER_SKIPS if self.overflows.scaler_will_skip() else None
        return None

    @property
    def _may_skip_alone(self) -> bool:
        """Whether this worker's scaler may skip the current step, while the other workers take it."""
        return self.overflows.are_local and self.node.request.kind == "local gradient"

    def _check_own_gradient_cleared(self) -> Event | None:
        return Event.CLEARED if self._may_skip_alone and self._weights.has_zero_gradient() else None

    def _wait_for_others(self) -> Event | None:
        """Wait until it is clear whether the other ranks stay in this step too."""
        if not self._may_skip_alone:
            return None
        if self._weights.has_zero_gradient():
            return Event.CLEARED
        return None if self._others.all_stay_in_step() else Event.OTHERS_WENT_ON

    def _ask_if_all_skip(self) -> Event | None:
        """Tell the other ranks that this one has given up the step, and wait for their decision."""
        if not self._may_skip_alone:
            return None
        return Event.ALL_SKIPPED if self._others.all_skip_step() else Event.OTHERS_WENT_ON

    def _drop_loss(self) -> None:
        self._loss = None

    # ---- actions: a gradient that the strategy has exchanged already

    def _check_cleared(self) -> Event | None:
        return Event.CLEARED if self._weights.has_zero_gradient() else None

    def _repeat_step(self) -> None:
        """Let the strategy forget the gradient, and wait for a new one."""
        if self.node.loops_over_epochs:
            raise self._exchanged_already()
        rewind.undo_exchange(self.node)

    def _add_to_exchanged(self) -> Event | None:
        """Begin a further pass, after which the strategy exchanges the whole gradient again."""
        if not self._can_add_after_exchange:
            raise self._exchanged_already()
        self._repeat_step()
        return self._begin_backward()

    def _allow_adding_to_restored(self) -> None:
        if not self._can_add_after_exchange:
            self._refuse_restored()

    def _refuse_restored(self) -> Event:
        """Raise UserError unless the script has cleared the gradient."""
        if self._weights.has_zero_gradient():
            return Event.NO_GRADIENT
        raise UserError(
            f"{self.node.strategy.name} had exchanged the gradient in this checkpoint, and must repeat that step: "
            "call optimizer.zero_grad() and compute the gradient again, or save after optimizer.step()"
        )

    def _exchanged_already(self) -> UserError:
        return UserError(
            f"{self.node.strategy.name} has exchanged this step's gradient already: call optimizer.step(), or "
            f"{self.node.hints.accumulate}"
        )

    @property
    def _can_add_after_exchange(self) -> bool:
        """Whether further passes may add to an exchanged gradient. That needs a mean without error feedback."""
        is_stateless = isinstance(self.node.compressor.compression, Uncompressed | UnbiasedCompression)
        return self.node.capabilities.steps_with_mean_gradient and is_stateless

    # ---- what the rest of the run may ask

    @property
    def has_gradient(self) -> bool:
        """Whether a backward pass has made a gradient that still waits for its step."""
        return self.state not in OUTSIDE or self._has_unsynced_gradient

    @property
    def _is_complete(self) -> bool:
        """Whether the latest backward pass of the step was outside of ``no_sync``."""
        return self.state in (COMPLETE, OVERFLOWED, EXCHANGED) and not self._has_unsynced_gradient

    @property
    def can_sync_every_pass(self) -> bool:
        """Whether further backward passes may follow one that has completed the gradient, and lose nothing."""
        is_exact = self._can_add_after_exchange and self.node.compressor.is_exact
        return is_exact or self.node.request.kind in ("local gradient", "nothing")

    def notice_loading(self, *, may_wait: bool = False) -> None:
        """If all ranks have loaded the same weights, measure progress from those. ``may_wait``: for the optimizer."""
        if self._loads.have_changed(may_wait=may_wait) and any(loaded := self._loads.confirm(self.has_gradient)):
            rewind.take_back_start(self.node)
            self.rebase(list(compress(self._weights.places(), loaded)))

    def rebase(self, places: Sequence[slice]) -> None:
        """Measure progress from the present weights in these places, as if the training had begun with them."""
        self.node.rebase(places)
        self._report_change(is_exchange=False)

    def _report_step(self, step: StepView) -> None:
        for watcher in self._watchers:
            if not watcher.is_done:
                watcher.after_step(step)
        self._on_end()

    def _follow_strategy(self) -> None:
        for watcher in self._watchers:
            watcher.follow_strategy()

    def _report_change(self, *, is_exchange: bool) -> None:
        for watcher in self._watchers:
            watcher.after_change(is_exchange=is_exchange)

    def change_strategy(self, strategy: Strategy, capabilities: Capabilities, *, offloads: bool) -> None:
        """Let another strategy take the next step. It measures from the first weights, if they are still there."""
        has_first_weights, was_coded = self.node.first_weights is not None, self.node.compressor.gradient_coder()
        self.node.change_strategy(strategy, capabilities, offloads=offloads)
        if not has_first_weights:
            self.rebase([slice(0, len(self._weights.part))])
        self._follow_strategy()
        if was_coded or not self._weights.is_divided:
            self._mean.close()

    def close(self) -> None:
        """End the strategy, and free its memory."""
        self.node.cancel()
        self.node.free()
        self._mean.close()

    # ---- checkpoints, which may be from within a step

    def obstacle_to_saving(self) -> str:
        """Return why no checkpoint can be saved right now, and when one can; empty if it can."""
        if self._may_skip_alone and self._is_complete:
            return (
                f"with a scaler, {self.node.strategy.name} cannot be saved between a backward pass and its step: save "
                f"after scaler.update(), or {self.node.hints.accumulate}"
            )
        return rewind.obstacle(self.node, is_in_step=self.state not in OUTSIDE)

    def saved_gradient(self) -> dict[str, Any] | None:
        """Return the gradient of an unfinished step, with what is known about it. Nothing is copied."""
        has_overflowed = self.state is SKIPPED and self.overflows.awaits_backoff
        if not (self.has_gradient or has_overflowed):
            return None
        return {
            "gradients": [parameter.grad for parameter in self._weights.parameters],
            "loss": self._loss,
            "is_complete": self._is_complete and self.node.awaits_gradient,
            "has_overflowed": has_overflowed,
            "is_exchanged": self.state in (EXCHANGED, RESTORED),
        }

    def restore_gradient(self, saved: dict[str, Any] | None) -> None:
        """Continue in the state that `saved_gradient` has described. The weights must be restored already."""
        self._report_change(is_exchange=False)
        self.state, self._has_unsynced_gradient, self._loss = IDLE, False, None
        if not saved:
            self.optimizer.zero_grad()
            return
        for parameter, gradient in zip(self._weights.parameters, saved["gradients"], strict=True):
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)
        if saved["loss"] is not None:
            self._loss = saved["loss"].to(self._weights.device)
        if saved.get("has_overflowed"):
            self.state = SKIPPED
            self.overflows.note_skip()
        elif saved["is_complete"]:
            self.state = COMPLETE
        else:
            self.state = RESTORED if saved.get("is_exchanged") else ACCUMULATING
            self._has_unsynced_gradient = True


_TABLE = {(state, transition.event): transition for transition in transitions() for state in transition.states}
