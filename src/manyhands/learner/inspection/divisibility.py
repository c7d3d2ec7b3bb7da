"""Finds out whether the gradients of a batch's parts give the gradient of the batch.

They do for a mean and for a sum. Each test compares losses first, which is cheap, and lets gradients decide. A step
that fails for the tried batches, or does not repeat its own result, counts as divisible.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.watch import global_generators
from manyhands.learner.step import TaskStep
from manyhands.tasks.layers.dropout import Dropout
from manyhands.utils import seeds
from manyhands.utils.system.dispatch_modes import EagerDispatchMode
from manyhands.utils.system.tensors import trainable

_KEPT = 1000
"""numbers of each parameter's gradient that are compared"""
_ROUNDING, _HALF_ROUNDING = 2e-5, 2e-2
"""the relative error of a result in float32, and in 16 bits"""
_NOTICEABLE = 0.02
"""the relative difference from which the gradients of the halves of a batch do not give that of the batch"""


class _Result(NamedTuple):
    values: Tensor
    """the loss, or a part of its gradient, as a vector in float64"""
    weight: float
    """what the loss is a mean over, if it is one"""


class _SameDraws(EagerDispatchMode):  # type: ignore[no-untyped-call]
    """Gives each copy of a sample the random numbers of the first step, such as the noise of a VAE."""

    def __init__(self, first: list[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._first, self._count = first, 0

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        result = function(*arguments, **(options or {}))
        if torch.Tag.nondeterministic_seeded in getattr(function, "tags", ()) and isinstance(result, Tensor):
            if self._count == len(self._first):
                self._first.append(result.clone())
            first = self._first[self._count]
            self._count += 1
            if result.dim() == first.dim() and first.numel():
                result.copy_(first.repeat([size // own for size, own in zip(result.shape, first.shape, strict=True)]))
        return result


class _Trial:
    """Steps of a model on training samples, which are given by their positions."""

    def __init__(self, step: TaskStep, module: nn.Module) -> None:
        self._step, self._module = step, module
        self._draws: list[Tensor] | None = None
        is_half = any(parameter.element_size() < 4 for parameter in module.parameters())
        self.rounding = _HALF_ROUNDING if is_half else _ROUNDING

    def loss(self, places: Sequence[int]) -> _Result:
        loss, weight = self._compute(places)
        return _Result(loss.detach().cpu().double().reshape(1), weight)

    def gradient(self, places: Sequence[int]) -> _Result:
        loss, weight = self._compute(places)
        gradients = torch.autograd.grad(loss, trainable(self._module), materialize_grads=True)
        flat = [gradient.to_dense().flatten() for gradient in gradients]
        return _Result(torch.cat([part[:: 1 + len(part) // _KEPT].cpu().double() for part in flat]), weight)

    @property
    def is_random(self) -> bool:
        return self._draws is not None

    def _compute(self, places: Sequence[int]) -> tuple[Tensor, float]:
        task = self._step.task
        batch = task.unpack(task.train.trial_batch(np.array(places)))
        with seeds.seeded(0), uncompiled(), nullcontext() if self._draws is None else _SameDraws(self._draws):
            before = global_generators()
            outcome = self._step(self._module, batch)
            has_drawn = global_generators() != before
        if has_drawn and self._draws is None:
            self._draws = []
            return self._compute(places)
        return outcome.loss, len(places) if outcome.weight is None else outcome.weight


def why_indivisible(step: TaskStep, module: nn.Module, samples: int) -> Literal["mixed", "coupled"] | None:
    """Return `Traits.indivisible` for a model in training mode. No batch has more than four times ``samples``."""
    trial, some = _Trial(step, module), list(range(samples))
    with suppress(Exception), _without_batch_effects(module):
        if not trial.loss(some).values.equal(trial.loss(some).values):
            return None
        if all(_is_mixed(measure, some, trial.rounding) for measure in (trial.loss, trial.gradient)):
            return "mixed"
        if trial.is_random or not _is_coupled(trial.loss, 2 * samples, trial.rounding):
            return None
        return "coupled" if _is_coupled(trial.gradient, 2 * samples, max(_NOTICEABLE, 5 * trial.rounding)) else None
    return None


@contextmanager
def _without_batch_effects(module: nn.Module) -> Iterator[None]:
    """Let batch norm and dropout evaluate. They make no loss indivisible, although they depend on the batch."""
    kinds = (
        nn.modules.batchnorm._NormBase | nn.modules.dropout._DropoutNd | nn.MultiheadAttention | nn.RNNBase | Dropout
    )
    layers = [layer for layer in module.modules() if isinstance(layer, kinds) and layer.training]
    for layer in layers:
        layer.training = False
    try:
        yield
    finally:
        for layer in layers:
            layer.training = True


def _is_mixed(measure: Callable[[Sequence[int]], _Result], places: list[int], rounding: float) -> bool:
    """Whether one part of a result grows in proportion to the copies of some samples, and another does not grow."""
    one, two, four = (measure(places * copies).values for copies in (1, 2, 4))
    summed = two - one
    is_linear = (four - two - 2 * summed).norm() <= 0.05 * summed.norm()
    return bool(is_linear and min(summed.norm(), (one - summed).norm()) > rounding * one.norm())


def _is_coupled(measure: Callable[[Sequence[int]], _Result], samples: int, tolerance: float) -> bool:
    """Whether the result of a batch is neither the weighted mean nor the sum of the results of its halves."""
    whole = measure(range(samples)).values
    first, second = measure(range(samples // 2)), measure(range(samples // 2, samples))
    mean = (first.weight * first.values + second.weight * second.values) / (first.weight + second.weight)
    errors = [(joined - whole).norm() for joined in (mean, first.values + second.values)]
    return bool(min(errors) > tolerance * whole.norm())
