"""Finds out whether the gradients of a batch's parts give the gradient of the batch.

They do for a mean and for a sum. Each test compares losses first, which is cheap, and lets gradients decide. A step
that fails for the tried batches, or does not repeat its own result, counts as divisible.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from types import UnionType
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.testing import is_sum
from manyhands.learner.inspection.watch import global_generators
from manyhands.learner.step import TaskStep
from manyhands.tasks.layers.dropout import Dropout
from manyhands.utils import seeds
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode
from manyhands.utils.pytorch.tensors import trainable

_KEPT = 1000
"""numbers of each parameter's gradient that are compared"""
_ROUNDING, _HALF_ROUNDING = 2e-5, 2e-2
"""the relative error of a result in float32, and in 16 bits"""
_NOTICEABLE = 0.02
"""the relative difference from which the gradients of the parts of a batch do not give that of the batch"""
_WITH_BATCH_EFFECTS = (
    nn.modules.batchnorm._NormBase | nn.modules.dropout._DropoutNd | nn.MultiheadAttention | nn.RNNBase | Dropout
)
"""layers that make no loss indivisible, although they depend on the batch"""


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


class _FixedStatistics(TorchFunctionMode):
    """Keeps the batch out of a batch norm that cannot evaluate, because it has no running statistics."""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        if function is nn.functional.batch_norm and options["training"]:
            inputs = arguments[0]
            zeros = inputs.new_zeros(inputs.shape[1])
            return function(inputs, zeros, zeros + 1, **options | {"training": False})
        return function(*arguments, **(options or {}))


class _TrialSteps:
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


def is_noisy_sum(step: TaskStep, module: nn.Module, places: list[int]) -> bool:
    """Whether a loss that draws random numbers is a sum. With new numbers for each copy, chance could hide that."""
    trial = _TrialSteps(step, module)
    with suppress(Exception), _evaluating(module, nn.Module):
        trial.loss(places)
        return is_sum(lambda copies: trial.loss(places * copies).values)
    return False


def why_indivisible(step: TaskStep, module: nn.Module, samples: int) -> Literal["mixed", "coupled"] | None:
    """Return `Traits.indivisible` for a model in training mode. No batch has more than eight times ``samples``.

    If chance or a state leaves the answer open, as with the dropout inside an attention, all layers evaluate.
    """
    some = list(range(samples))
    for kinds in (_WITH_BATCH_EFFECTS, nn.Module):
        trial = _TrialSteps(step, module)
        with suppress(Exception), _evaluating(module, kinds), _FixedStatistics():
            if not trial.loss(some).values.equal(trial.loss(some).values):
                continue
            if all(_is_mixed(measure, some, trial.rounding) for measure in (trial.loss, trial.gradient)):
                return "mixed"
            if trial.is_random:
                continue
            tests = (trial.loss, trial.rounding), (trial.gradient, max(_NOTICEABLE, 5 * trial.rounding))
            return "coupled" if all(_is_coupled(measure, samples, most) for measure, most in tests) else None
    return None


@contextmanager
def _evaluating(module: nn.Module, kinds: type[nn.Module] | UnionType) -> Iterator[None]:
    """Let the layers of these kinds evaluate."""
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
    """Whether the result of a batch is neither the weighted mean nor the sum of the results of its parts.

    Each part has ``samples``. The batch repeats two parts, because a term such as a norm only shows in a larger one.
    """
    copies = 4 if samples > 1 else 2
    whole = measure([*range(2 * samples)] * copies).values
    first, second = measure(range(samples)), measure(range(samples, 2 * samples))
    mean = (first.weight * first.values + second.weight * second.values) / (first.weight + second.weight)
    errors = [(joined - whole).norm() for joined in (mean, copies * (first.values + second.values))]
    return bool(min(errors) > tolerance * whole.norm())
