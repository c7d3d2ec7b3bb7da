"""A model with real tensors on a sleeping device. That device is no GPU: it has no kernels, memory or bus."""

import mmap
import time
from collections.abc import Callable
from functools import partial
from itertools import groupby
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

BACKWARD_SHARE = 2 / 3
NOISE = 2**18 + 3
"""random numbers, which a longer gradient repeats"""


class ModelOutline(NamedTuple):
    """What the exchange sees of a model."""

    shapes: list[tuple[int, ...]]
    ready: list[tuple[int, float]]
    """in the order of the backward pass: a parameter's number, and the share of the operations before its gradient"""
    norms: list[int]
    """the channels of each batch norm"""

    @property
    def weights(self) -> int:
        return sum(map(prod, self.shapes))


def outline_of(make: Callable[[], tuple[nn.Module, Tensor]]) -> ModelOutline:
    """Watch a backward pass without values. ``make`` returns a model, and its outputs for one sample."""
    with torch.device("meta"):
        model, outputs = make()
    parameters, counter = [one for one in model.parameters() if one.requires_grad], FlopCounterMode(display=False)
    operations: dict[int, int] = {}

    def note(number: int, _: Tensor) -> None:
        operations[number] = counter.get_total_flops()

    for number, parameter in enumerate(parameters):
        parameter.register_post_accumulate_grad_hook(partial(note, number))
    with counter:
        outputs.sum().backward()
    return ModelOutline(
        shapes=[tuple(parameter.shape) for parameter in parameters],
        ready=[(number, done / counter.get_total_flops()) for number, done in operations.items()],
        norms=[layer.num_features for layer in model.modules() if isinstance(layer, nn.BatchNorm2d)],
    )


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.perf_counter()))


class SleepingModel(nn.Module):
    """Gives each parameter a random gradient when the real model would. The processor's work counts towards a pass.

    Nobody writes the weights, so they take no memory. Only a step's last pass gives gradients: adding up those of the
    earlier ones would keep the cores busy, and sends nothing.
    """

    def __init__(self, outline: ModelOutline, pass_seconds: float) -> None:
        super().__init__()
        self.tensors = nn.ParameterList(map(_untouched_zeros, outline.shapes))
        self.norms = nn.ModuleList(nn.BatchNorm1d(channels, affine=False) for channels in outline.norms)
        self._layers = [(share, [one for one, _ in group]) for share, group in groupby(outline.ready, lambda x: x[1])]
        self._noise = torch.randn(NOISE)
        self._seconds = pass_seconds
        self.pass_end = 0.0
        """when the latest backward pass is due to end"""

    def forward(self, inputs: Tensor, *, is_last: bool) -> Tensor:
        self.pass_end = time.perf_counter() + self._seconds
        backward = BACKWARD_SHARE * self._seconds
        for norm in self.norms:
            norm(torch.randn(2, norm.num_features))
        for share, numbers in reversed(self._layers):
            parameters = [self.tensors[number] for number in numbers] if is_last else []
            inputs = _Layer.apply(self.pass_end - (1 - share) * backward, self._noise, inputs, *parameters)
        sleep_until(self.pass_end - backward)
        return inputs


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, due: float, noise: Tensor, inputs: Tensor, *parameters: Tensor) -> Tensor:
        context.due, context.noise, context.parameters = due, noise, parameters
        return inputs.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        fresh = list(map(torch.empty_like, context.parameters))
        for piece in (piece for tensor in fresh for piece in tensor.view(-1).split(NOISE)):
            piece.copy_(context.noise[: len(piece)])
        sleep_until(context.due)
        return None, None, gradient, *fresh


class SleepingOptimizer(torch.optim.Optimizer):
    def __init__(self, model: nn.Module, seconds: float) -> None:
        super().__init__(model.parameters(), {"lr": 0.0})
        self._seconds = seconds

    def step(self, closure: None = None) -> None:
        time.sleep(self._seconds)


def _untouched_zeros(shape: tuple[int, ...]) -> Tensor:
    return torch.frombuffer(mmap.mmap(-1, 4 * prod(shape), mmap.MAP_PRIVATE), dtype=torch.float32).view(shape)
