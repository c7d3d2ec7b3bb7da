"""Measures a forward pass in training mode: the operations, parameters and saved activations of each block."""

import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import count as numbers
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from manyhands.learner.inspection.activations import FusedAttention, saved_activations, storage_of
from manyhands.learner.inspection.flops import Count, counting_flops
from manyhands.learner.loss import loss_of
from manyhands.learner.precision import FP32, Precision
from manyhands.learner.state import device_of
from manyhands.learner.step import TaskStep
from manyhands.tasks.cost import Cost, loss_work
from manyhands.tasks.profile import EXAMPLES, FEW, ForwardPass, ForwardPasses, ForwardProgress, ProfiledBlock
from manyhands.tasks.samples.batches import on_device, tensors_in
from manyhands.tasks.samples.sources import Samples
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.tensors import graph_of, trainable
from manyhands.utils.user_code.own_code import in_one_line


def measure_passes(
    task: Task, model: nn.Module, precision: Precision = FP32, *, as_on_gpu: bool = False
) -> ForwardPasses:
    """The passes of a task's profile, with one of its models. ``as_on_gpu``: see `FusedAttention`.

    If a model that has weights cannot be measured, it can still be trained: then its passes are empty, and say why.
    """
    of = partial(measure_step, task, model, precision=precision, as_on_gpu=as_on_gpu)
    alike = isinstance(task.train, Samples)
    try:
        few, typical = of(FEW), (more := of(EXAMPLES))
    except Exception as error:
        if device_of(model).type == "meta":
            raise
        cost = Cost(0, tuple((one.numel(), 1.0) for one in reversed(trainable(model))))
        few = more = typical = ForwardPass(
            samples=FEW, cost=cost, uncounted=f"counting fails with {in_one_line(error)}"
        )
    with suppress(Exception):  # batch norm needs two samples
        typical = of(1) if alike else typical
    return ForwardPasses(typical=typical, few=few, more=more, alike=alike)


def measure_step(
    task: Task, model: nn.Module, samples: int, precision: Precision = FP32, *, as_on_gpu: bool = False
) -> ForwardPass:
    """The forward pass of the first training samples. It changes the model's buffers."""
    device, step = device_of(model), TaskStep(task, loss_of(task))
    batch = on_device(task.example(samples), device)
    with seeds.seeded(0), model_context(device), precision.autocast(device), warnings.catch_warnings(action="ignore"):
        if task.update or (task.traits and not task.traits.direct):
            whole = measure(model, lambda: step(model, batch, look=False).loss, samples, as_on_gpu=as_on_gpu)
            if not task.update:
                return whole
            # An update includes its backward passes, which are taken to be twice as long as forward ones.
            cost, work = whole.cost, whole.cost.work.per_sample(3)
            return replace(whole, cost=Cost(cost.forward_flops // 3, cost.ready, work=work))
        forward = partial(model, *map(precision.layout, batch[:-1]))
        return measure(
            model, forward, samples, partial(step.compare, targets=batch[-1], look=False), as_on_gpu=as_on_gpu
        )


def measure(
    model: nn.Module,
    forward: Callable[[], Any],
    samples: int,
    loss: Callable[[Any], object] = lambda outputs: None,
    *,
    as_on_gpu: bool = False,
) -> ForwardPass:
    """Measure a call of the model on so many samples, and then the ``loss`` of what it returns.

    Products of matrices, convolutions and attention count as operations (`flops`); activations, norms and pooling do
    not. The backward pass is assumed to take time in proportion to these operations, from the last to the first.
    Those before the first trainable layer have none. Gradients are handed over in the reverse order of the parameters,
    as in DistributedDataParallel. That of a tied weight is ready when the backward pass reaches its first use.
    """
    attention = FusedAttention(as_on_gpu=as_on_gpu)
    with torch.enable_grad(), saved_activations(model, attention) as saved:
        meter = _Meter(model, saved)
        with meter.watching_blocks(), counting_flops(meter.count):
            outputs = forward()
            returned = meter.progress(outputs)
            cost = meter.cost(returned, samples)
            loss(outputs)
    return ForwardPass(
        samples=samples,
        cost=cost,
        blocks=tuple(sorted(meter.blocks, key=lambda block: block.start.number)),
        outputs=returned,
        end=meter.progress(None),
        saved=tuple(saved),
        drops_attention=attention.has_dropout,
        uncounted=meter.count.foreign or _unseen_weights(tensors_in(outputs), meter.count),
    )


class _Meter:
    """Notes how far a forward pass is whenever a block begins or ends."""

    def __init__(self, model: nn.Module, saved: list[tuple[int, int]]) -> None:
        self._model, self._saved, self._numbers = model, saved, numbers(1)
        self._sizes = {id(parameter): parameter.numel() for parameter in trainable(model)}
        # The backward pass goes through a dense layer with an adapter, although the layer's own weight is frozen.
        adapted = {id(one.weight) for one in model.modules() if isinstance(one, nn.Linear) and trainable(one)}
        self.count = Count(watched=self._sizes, trained=adapted)
        self.blocks: list[ProfiledBlock] = []
        self._begun: list[tuple[ForwardProgress, dict[int, int]]] = []
        self._inputs: list[Tensor] = []  # they stay in memory, so that no other storage gets their number

    def watching_blocks(self) -> ExitStack:
        lists = [one for one in self._model.modules() if isinstance(one, nn.Sequential | nn.ModuleList | nn.ModuleDict)]
        members, hooks = {member for one in lists for member in one.children()}, ExitStack()
        for name, block in self._model.named_modules():
            if block in members:
                hooks.enter_context(block.register_forward_pre_hook(self._begin, with_kwargs=True))
                hooks.enter_context(block.register_forward_hook(partial(self._end, name)))
        return hooks

    def _begin(self, _: nn.Module, arguments: Any, options: Any) -> None:
        with torch._C.DisableTorchFunction():
            inputs = [tensor for tensor in tensors_in([arguments, options]) if tensor.layout == torch.strided]
            self._inputs += inputs
            sizes = {storage_of(tensor): tensor.untyped_storage().nbytes() for tensor in inputs}
        self._begun.append((self.progress(arguments), sizes))

    def _end(self, name: str, _: nn.Module, __: Any, outputs: Any) -> None:
        start, inputs = self._begun.pop()
        self.blocks.append(ProfiledBlock(name, start, self.progress(outputs), inputs))

    def progress(self, passed: Any) -> ForwardProgress:
        count, size = self.count, next((tensor.numel() for tensor in tensors_in(passed)), 0)
        used = sum(map(self._sizes.__getitem__, count.before))
        return ForwardProgress(next(self._numbers), count.total, count.work, used, len(self._saved), size)

    def cost(self, now: ForwardProgress, samples: int) -> Cost:
        count, ready, done = self.count, [], 0
        for parameter, size in reversed(self._sizes.items()):
            done = max(done, count.backward - count.before.get(parameter, count.backward))
            ready.append((size, done / count.backward if count.backward else 1.0))
        work = (now.work + loss_work(now.passed)).per_sample(samples)
        return Cost(now.flops // samples, tuple(ready), count.backward / now.flops if now.flops else 1.0, work)


def _unseen_weights(outputs: list[Tensor], count: Count) -> str:
    """A clause if an autograd.Function has got a weight that no operation of torch has read."""
    functions = [node for node in graph_of(*outputs) if isinstance(node, BackwardCFunction)]
    weights = [node.variable for one in functions for node, _ in one.next_functions if hasattr(node, "variable")]
    unseen = any(storage_of(weight) not in count.read for weight in weights)
    return "an autograd.Function computes outside PyTorch" if unseen else ""
