"""Matches the calls of a script's loop with the requests of its strategy."""

import threading
from contextlib import ExitStack
from math import inf, isfinite
from typing import Any, Literal

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.clusters.processes.heartbeat import notify
from manyhands.clusters.processes.wire import add_up
from manyhands.own_loop.checks import looks_scaled, parameters_of, rate_of
from manyhands.own_loop.ddp import AveragingBackward
from manyhands.own_loop.job import ScriptJob
from manyhands.own_loop.node import UNREAD, ScriptNode
from manyhands.own_loop.weights import SharedWeights, crc_of
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import RunError, UserError

COMPARED = 20
"""the most steps in which the ranks compare their gradients; the first that is finite and not zero decides"""
UNSETTLED = 10_000
"""the most steps whose collective operations a timer keeps until the ranks meet"""


class ScriptSteps:
    """A step is one or more backward passes, and then ``optimizer.step()``.

    A strategy that reads the gradient gets it in `backward`, so before the script clips it. Others go on only when the
    optimizer steps. If a gradient is not finite, a GradScaler may never call the optimizer, and the other ranks would
    wait. So such a step ends in `backward`.
    """

    def __init__(
        self,
        job: ScriptJob,
        node: ScriptNode,
        weights: SharedWeights,
        optimizer: Optimizer,
        scaler: GradScaler | None,
        batch_size: int,
    ) -> None:
        self.job, self.node, self.weights, self.optimizer = job, node, weights, optimizer
        self.scaler = scaler if scaler and scaler.is_enabled() else None
        self.done = 0
        """steps so far, also those that were skipped"""
        self.phase: Literal["between", "accumulating", "complete", "skipped"] = "between"
        """of the gradient"""
        self.warnings: list[str] = []
        self._batch_size = batch_size
        self._ddp: AveragingBackward | None = None
        self._loss: Tensor | None = None
        self._rates: list[Any] = []
        """of the optimizer's groups, while the strategy has scaled them"""
        self._has_more = False
        """whether the gradient has grown since `backward` has exchanged it"""
        self._own_norms: dict[int, Tensor] | None = {} if job.place.world > 1 else None
        """of each parameter's gradient before any exchange, until the ranks have compared them"""
        self._shared = set(map(id, weights.parameters))
        self._hooks = ExitStack()
        for parameter in weights.parameters:
            self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))  # type: ignore[no-untyped-call]

    def close(self) -> None:
        self.node.cancel()
        self._hooks.close()
        self._ddp = None

    @property
    def under_way(self) -> bool:
        """Whether a step has begun, and has not ended."""
        return self.phase in ("accumulating", "complete")

    def begin_epoch(self) -> bool:
        """Let the strategy run until it needs the first gradient; returns whether it has changed the weights."""
        self.node.rate = rate_of(self.optimizer)
        return self._answer("between epochs")

    # ---- the backward pass

    def backward(self, loss: Tensor, *, is_last: bool, retain_graph: bool) -> None:
        """``is_last``: whether it completes the gradient of a step."""
        if self.phase == "skipped" and not self._is_finite():  # it adds to the gradient that has overflowed
            torch.autograd.backward(loss, retain_graph=retain_graph)
            self._has_more = False
            return
        if not self.done and not self.scaler and self.node.rank == 0 and looks_scaled(loss):
            self.warn(
                "the loss seems to come from a GradScaler: give it to distribute as `scaler`, or else train_loss and "
                "whatever the strategy remembers of gradients include its factor"
            )
        self._begin_step()
        request = self.node.request
        if request.kind == "step":
            raise UserError(
                f"{self.node.strategy.name} has exchanged this step's gradient already: call optimizer.step(), or put "
                "all backward passes of a step but the last into `with run.no_sync():`"
            )
        if is_last and request.kind == "mean gradient" and self.job.place.world > 1:
            self._ddp = self._ddp or AveragingBackward(self.weights, self.node)
            self._ddp(loss, retain_graph)
        else:
            torch.autograd.backward(loss, retain_graph=retain_graph)
        self._loss = loss.detach().float() + (0.0 if self._loss is None else self._loss)
        self.phase = "complete" if is_last else "accumulating"
        if not is_last:
            return
        self._has_more, self.node.rate = False, rate_of(self.optimizer)
        if request.reads:
            self._exchange()
        elif not self._is_finite():
            self._give(UNREAD)
            self._skip()

    def _begin_step(self) -> None:
        node = self.node
        if self.under_way:
            return
        if node.request.kind == "nothing":
            if self.done < node.plan.steps:
                raise RunError(f"{node.strategy.name} has ended after {self.done:,} of {node.plan.steps:,} steps")
            raise UserError(
                f"rank {node.rank} takes more than {node.plan.total:,} × {node.plan.steps_per_epoch:,} steps: correct "
                "`epochs` and `steps_per_epoch`, or call run.finish() before"
            )
        if node.request.kind == "step":
            raise node.cannot("takes a step without a new gradient")
        self.phase = "accumulating"
        self.job.begin_step()

    def _note_gradient(self, parameter: Tensor) -> None:
        self._has_more = True
        if self._own_norms is not None and parameter.grad is not None:
            self._own_norms[id(parameter)] = _values(parameter.grad).norm()

    def _exchange(self) -> None:
        """Give the strategy the gradient without the scaler's factor, and the model what it returns for the step."""
        node, scale = self.node, self._scale()
        if self._must_skip():
            node.void = torch.zeros_like(node.parameters)
            self._give(node.void)
            self.weights.set_gradient(torch.full_like(node.parameters, inf))  # so that all scalers back off
            self._skip()
            node.void = None
            return
        gradient = self.weights.gradient()
        self._give(gradient if scale == 1 else gradient.div_(scale))
        if node.request.kind != "step":  # the strategy has changed the weights by itself
            self.optimizer.zero_grad()
            self._end_step()
            self.phase = "skipped"
            return
        self.weights.set_gradient(node.request.gradient if scale == 1 else node.request.gradient * scale)
        if not self._is_finite():
            self._skip()

    def _must_skip(self) -> bool:
        """Whether the scaled gradient of any rank has overflowed. It would ruin whatever the strategy remembers."""
        node = self.node
        if not self.scaler:
            if isinstance(node.compression, Uncompressed) or self._is_finite():
                return False
            raise RunError(self._overflow())
        overflows = torch.tensor([float(not self._is_finite())])
        if len(node.workers) > 1:
            node.timer.lap("compute", "gradient")
            add_up(overflows, node.links.groups[node.workers])
            node.timer.lap("waiting", "for all")
        return bool(overflows)

    def _skip(self) -> None:
        if not self.scaler and not self.node.account.figures.get("overflows"):
            self.warn(self._overflow())
        self.node.count(overflows=1)
        self._end_step()
        self.phase = "skipped"

    def _overflow(self) -> str:
        return (
            f"the gradient of rank {self.node.rank} is not finite in step {self.done + 1:,}: if you use a GradScaler, "
            "give it to distribute as `scaler`; otherwise, try a smaller learning rate"
        )

    def _is_finite(self) -> bool:
        gradients = [_values(one.grad) for one in parameters_of(self.optimizer) if one.grad is not None]
        if not gradients:
            return True
        # On a processor, sums are faster; on a GPU, all norms take one kernel. Both can overflow by themselves.
        totals = [one.sum() for one in gradients] if gradients[0].is_cpu else torch._foreach_norm(gradients)
        return bool(torch.stack(totals).isfinite().all()) or all(one.isfinite().all() for one in gradients)

    def _scale(self) -> float:
        return self.scaler.get_scale() if self.scaler else 1.0

    # ---- the step of the optimizer

    def before_step(self) -> None:
        node = self.node
        self._begin_step()
        exchanges = node.request.reads or node.request.kind != "gradient"
        if exchanges and (self.phase != "complete" or self._has_more):
            raise UserError(
                f"{node.strategy.name} must exchange the gradients before optimizer.step(): use run.backward(loss) "
                "instead of loss.backward() for the last backward pass of a step, outside of run.no_sync()"
            )
        if any(one.grad is not None and id(one) not in self._shared for one in parameters_of(self.optimizer)):
            raise UserError(
                "the optimizer trains a parameter that was frozen or missing when you called distribute: "
                "call run.finish(), and then distribute again"
            )
        node.rate = rate_of(self.optimizer)
        if node.request.kind != "step":
            self._give(UNREAD)
        if node.request.scale != 1:
            self._rates = [group["lr"] for group in self.optimizer.param_groups]
            for group in self.optimizer.param_groups:
                group["lr"] = group["lr"] * node.request.scale

    def after_step(self) -> None:
        for group, rate in zip(self.optimizer.param_groups, self._rates, strict=False):
            group["lr"] = rate
        self._rates = []
        if self.under_way:
            self._end_step()
        self.phase = "between"

    @property
    def has_ended(self) -> bool:
        """Whether the step of the present gradient has ended in `backward`."""
        return self.phase == "skipped" and not self._has_more

    def _end_step(self) -> None:
        node = self.node
        if self._loss is not None and isfinite(loss := float(self._loss) / self._scale()):
            node.account.loss_sum += loss
            node.account.loss_samples += 1
        node.account.samples += self._batch_size
        self._loss = None
        self.done += 1
        if node.request.kind == "step":
            self._answer("step")
        if self.done % UNSETTLED == 0:
            node.timer.catch_up()
            node.timer.settle(None, 1)

    # ---- the strategy's turns

    def _give(self, gradient: Tensor) -> None:
        if self._own_norms is not None:
            self._compare(sum(map(float, self._own_norms.values())))
        self._answer("gradient", gradient)

    def _answer(self, work: str, gradient: Tensor = UNREAD) -> bool:
        """Returns whether the strategy has changed the weights. ``work``: what the script has done, for the trace."""
        self.weights.read()
        self.node.timer.lap("compute", work)
        version = self.weights.vector._version
        self.job.watch(self.node.thread)
        try:
            self.node.answer(gradient)
        finally:
            self.job.watch(threading.current_thread())
        if changed := self.weights.vector._version != version:
            self.weights.write()
        self.node.timer.arithmetic()
        return changed

    def _compare(self, norm: float) -> None:
        self.node.timer.lap("compute", "gradient")
        own = norm, None if self.done else crc_of(self.node.initial_weights)
        norms, starts = zip(*self.job.gather("its first step", own, may_take_long=True), strict=True)
        self.node.timer.lap("waiting", "for all")
        if len(set(starts)) > 1 and self.node.rank == 0:
            self.warn(
                "the ranks begin with different weights, which most strategies never correct: "
                "initialise or load the model before you call distribute"
            )
        decides = all(0 < norm < inf for norm in norms)
        self._own_norms = None if decides or self.done >= COMPARED else {}
        if decides and len(set(norms)) == 1 and self.node.rank == 0:
            self.warn(
                "all ranks have the same gradient, so they probably train on the same samples: "
                "use a DistributedSampler, or give each rank its own seed"
            )

    def warn_if_bypassed(self) -> None:
        """If the script steps with another optimizer, the strategy never gets a turn."""
        if not self.done and (self.under_way or self._has_more) and self.node.rank == 0:
            self.warn(
                "the model has had gradients, but the optimizer has taken no step, so workers have not exchanged "
                "weights: give distribute the optimizer whose step() changes them"
            )

    def warn(self, warning: str) -> None:
        """Print it once, and keep it for ``run.json``."""
        if warning not in self.warnings:
            self.warnings.append(warning)
            notify(warning)


def _values(gradient: Tensor) -> Tensor:
    return gradient._values() if gradient.is_sparse else gradient.detach()
