"""The computing cost of a model: its floating-point operations, and when the backward pass finishes each gradient."""

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from manyhands.system.tensors import evaluation_mode, trainable
from manyhands.training.flops import Count, counting_flops, tensors_in
from manyhands.training.work import ForwardWork, loss_work


@dataclass(frozen=True)
class Cost:
    forward_flops: int
    """floating-point operations of the forward pass for one sample; a multiply-add counts as two"""
    ready: tuple[tuple[int, float], ...]
    """for each parameter tensor in backward order: its size, and the share of the backward pass done by then"""
    backward: float = 1.0
    """share of the operations of the forward pass that are in layers with a backward pass"""
    work: ForwardWork = field(default_factory=ForwardWork, compare=False)
    """of the forward pass and the loss, for the time on a GPU"""


def measure_cost(module: nn.Module, *inputs: Any, samples: int | None = None) -> Cost:
    """The cost of one sample, from a call of the module in evaluation mode. It may return anything.

    ``samples``: how many the inputs have; by default, the length of the first tensor among them.

    Products of matrices, convolutions and attention count (`manyhands.training.flops`); activations, norms and pooling
    do not. The backward pass is assumed to take time in proportion to these operations, from the last to the first.
    Those before the first trainable layer have none. Gradients are handed over in the reverse order of the parameters,
    as in DistributedDataParallel. That of a tied weight is ready when the backward pass reaches its first use.
    """
    samples = samples or next((len(tensor) for tensor in tensors_in(inputs) if tensor.dim()), 1)
    parameters = trainable(module)
    # The backward pass goes through a dense layer with an adapter, although the layer's own weight is frozen.
    adapted = {id(layer.weight) for layer in module.modules() if isinstance(layer, nn.Linear) and trainable(layer)}
    count = Count(watched=set(map(id, parameters)), trained=adapted)
    with torch.enable_grad(), evaluation_mode(module), counting_flops(count):
        outputs = tensors_in(module(*inputs))
    ready, done = [], 0
    for parameter in reversed(parameters):
        done = max(done, count.backward - count.before.get(id(parameter), count.backward))
        ready.append((parameter.numel(), done / count.backward if count.backward else 1.0))
    backward = count.backward / count.total if count.total else 1.0
    work = (count.work + loss_work(outputs[0].numel() if outputs else 0)).per_sample(samples)
    return Cost(forward_flops=count.total // samples, ready=tuple(ready), backward=backward, work=work)


def buckets(
    ready: tuple[tuple[int, float], ...], first: int = 2**20, size: int = 25 * 2**20
) -> list[tuple[int, float]]:
    """Pack gradients into buckets in the order in which they are ready: (bytes, share of the backward pass done).

    A bucket is complete when it reaches its size: ``first`` bytes for the first one and ``size`` for the others. The
    defaults are those of DistributedDataParallel (Li et al. 2020, https://arxiv.org/abs/2006.15704).
    """
    packed: list[tuple[int, float]] = []
    held, share = 0, 0.0
    for numbers, share in ready:
        held += 4 * numbers
        if held >= (size if packed else first):
            packed.append((held, share))
            held = 0
    if held:
        packed.append((held, share))
    return packed
