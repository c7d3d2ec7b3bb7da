"""Turns a script's calls of its model, its optimizer and its scaler into the events of a `LoopStep`."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields, is_dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.scripts.distribute.steps.scaler import pre_hook
from manyhands.scripts.distribute.steps.states import StepEvent
from manyhands.scripts.distribute.torch_private import at_end_of_pass, tree_leaves
from manyhands.scripts.distribute.worker import Worker
from manyhands.utils.errors import UserError

uncompiled: Callable[[Callable[..., Any]], Callable[..., Any]] = torch.compiler.disable
"""for hooks, which a script may call from compiled code"""
Closure = Callable[[], Any]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class LoopHooks:
    """Hooks a worker's parameters, optimizer and scaler, and sends the events of their calls to its step.

    A backward pass is *announced* by ``run.backward`` or a library, or else it is *plain*. As with DDP, the run follows
    a plain pass if the script has called ``run.model`` since its last step.
    """

    def __init__(self, worker: Worker) -> None:
        self.worker, self._step = worker, worker.step
        self._is_last: bool | None = None
        """whether the latest call of ``run.model`` in this step was outside of ``no_sync``; None without a call"""
        self._end_of_pass: weakref.ref[Callable[[], None]] | None = None
        """the callback of the running plain pass. Weak, because autograd drops it without a call if the pass fails"""
        self._has_begun_pass = self._awaits_closure = False
        hooks, optimizer = worker.hooks, worker.optimizer
        hooks.enter_context(optimizer.register_step_pre_hook(uncompiled(self._before_step)))
        hooks.enter_context(optimizer.register_step_post_hook(uncompiled(self._after_step)))
        if worker.scaler and (self._step.overflows.are_local or worker.chooser):
            hooks.enter_context(pre_hook(worker.scaler, "step", uncompiled(self._before_scaler_step)))
            hooks.enter_context(pre_hook(worker.scaler, "update", uncompiled(self._before_scaler_update)))
        for parameter in worker.weights.parameters:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))  # type: ignore[no-untyped-call]

    # ---- forward passes

    def before_forward(self, *, is_last: bool | None = None) -> None:
        """Begin a forward pass of the training. ``is_last``: whether it is outside of ``no_sync``, for a plain pass."""
        self._is_last = is_last
        if not self.worker.is_averaged:
            self.worker.guard.before_forward()
            if self.worker.is_paused:
                self.worker.unpause_before_pass(is_forward=True)
            self._step.before_pass(is_forward=True)

    def after_forward(self, outputs: object) -> None:
        """Notice when a backward pass reaches these outputs.

        Its first gradient can be too late: a reentrant activation checkpoint has a pass of its own, which ends first.
        """

        def reach_output(_: Tensor) -> None:
            self._follow_plain_pass()

        for output in [outputs] if isinstance(outputs, Tensor) and outputs.grad_fn else with_gradients(outputs):
            output.register_hook(reach_output)  # type: ignore[no-untyped-call]

    # ---- backward passes

    @contextmanager
    def announced_pass(self, *, is_last: bool, loss: Tensor | None = None) -> Iterator[None]:
        """Follow the backward pass that the block runs, which is of this ``loss`` if that is known."""
        step, job = self._step, self.worker.job
        self._abort_pass()
        if self.worker.is_paused:
            self.worker.unpause_before_pass(is_forward=False)
        step.before_pass(is_forward=False)
        step.handle(StepEvent.BEFORE_BACKWARD)
        if loss is not None:
            step.note_loss(loss)
        step.begin_backward(is_last=is_last)
        job.in_backward = True
        try:
            with job.explaining():
                yield
        except BaseException:
            step.abort_backward()
            raise
        finally:
            job.in_backward = False
        step.handle(StepEvent.BACKWARD_END)
        step.node.updates.start()

    def _follow_plain_pass(self) -> bool:
        """Ask autograd to report the end of the running pass, as DDP does. False if the run does not follow it."""
        if self._is_last is None or self.worker.job.in_backward or self.worker.is_averaged:
            return False
        if self._end_of_pass and self._end_of_pass():
            return True
        if self._has_begun_pass:
            self._abort_pass()
        self._step.handle(StepEvent.BEFORE_BACKWARD)

        def queue_last() -> None:  # after the callback in which DDP waits for its buckets
            at_end_of_pass(self._end_plain_pass)

        self._end_of_pass = weakref.ref(queue_last)
        at_end_of_pass(queue_last)
        return True

    def _note_gradient(self, parameter: Tensor) -> None:
        """Tell the step of a gradient. A plain pass begins with its first one; ``torch.autograd.grad`` adds none."""
        if self._follow_plain_pass() and not self._has_begun_pass:
            self._step.begin_backward(is_last=bool(self._is_last))
            self._has_begun_pass = True
        self._step.note_gradient()
        if (chooser := self.worker.chooser) and chooser.is_in_trial:
            chooser.note_gradient(parameter)

    def _end_plain_pass(self) -> None:
        self._end_of_pass = None
        if self._has_begun_pass:
            self._has_begun_pass = False
            self._step.handle(StepEvent.BACKWARD_END)
            self._step.node.updates.start()

    def _abort_pass(self) -> None:
        """Forget a plain pass that has raised an error, because autograd has not reported its end."""
        self._has_begun_pass = False
        self._step.abort_backward()

    # ---- the scaler and the optimizer

    def _before_scaler_step(self, optimizer: Optimizer, *_: object, **__: object) -> None:
        if optimizer.param_groups is self.worker.optimizer.param_groups:  # it may be a library's wrapper
            self._step.handle(StepEvent.SCALER_STEP)

    def _before_scaler_update(self, *_: object, **__: object) -> None:
        self._step.handle(StepEvent.SCALER_UPDATE)

    def _before_step(self, _: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> Arguments | None:
        self._awaits_closure = False
        if (named or arguments[1:]) and (changed := with_closure(self._then_update, arguments, named)):
            return changed
        self._begin_update()
        return None

    def _then_update(self, closure: Closure) -> Closure:
        """Wrap the optimizer's closure, because the gradient is there only after its first call."""
        self._awaits_closure = True

        def wrapped() -> Any:
            loss = closure()
            if self._awaits_closure:
                self._awaits_closure = False
                self._begin_update()
            return loss

        return wrapped

    def _begin_update(self) -> None:
        if self.worker.is_paused:
            self.worker.unpause(is_forward=False)
        self._step.handle(StepEvent.OPTIMIZER_STEP)
        if not self._step.node.updates.is_running:  # the run has not followed the backward pass
            self._step.node.updates.start()

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._awaits_closure:
            self._awaits_closure = False
            raise UserError("the optimizer has not called its closure: call it yourself, and then optimizer.step()")
        self._is_last = None
        self._step.node.updates.stop()
        self._step.handle(StepEvent.OPTIMIZER_END)
        self.worker.guard.after_update(optimizer)


def with_closure(
    wrap: Callable[[Closure], Closure], arguments: tuple[Any, ...], named: dict[str, Any]
) -> Arguments | None:
    """Return the arguments of ``optimizer.step`` with their closure wrapped; None if they have none."""
    if callable(named.get("closure")):
        return arguments, named | {"closure": wrap(named["closure"])}
    if len(arguments) > 1 and callable(arguments[1]):
        return (arguments[0], wrap(arguments[1]), *arguments[2:]), named
    return None


def with_gradients(outputs: object) -> Iterator[Tensor]:
    """Yield the tensors among a model's outputs that a backward pass can go through."""
    for output in tree_leaves(outputs):
        if isinstance(output, Tensor) and output.grad_fn is not None:
            yield output
        elif is_dataclass(output):
            yield from with_gradients([getattr(output, field.name, None) for field in fields(output)])


_before_forward, _after_forward = uncompiled(LoopHooks.before_forward), uncompiled(LoopHooks.after_forward)


class DistributedModel(nn.Module):
    """Tells the strategy when a forward pass begins. Like DistributedDataParallel, it has your model as ``module``."""

    def __init__(self, module: nn.Module, hooks: LoopHooks) -> None:
        super().__init__()
        self.module, self.training = module, module.training
        self.require_backward_grad_sync = True
        self._hooks: LoopHooks | None = hooks

    def forward(self, *inputs: Any, **named: Any) -> Any:
        if not (self._hooks and torch.is_grad_enabled()):
            return self.module(*inputs, **named)
        _before_forward(self._hooks, is_last=self.require_backward_grad_sync)
        outputs = self.module(*inputs, **named)
        _after_forward(self._hooks, outputs)
        return outputs

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """See `DistributedRun.no_sync`."""
        before, self.require_backward_grad_sync = self.require_backward_grad_sync, False
        try:
            yield
        finally:
            self.require_backward_grad_sync = before

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as one for a moving average, is no part of the run."""
        return {**super().__getstate__(), "_hooks": None}  # type: ignore[no-untyped-call]
