"""Tells a loss that sums over the batch from one that averages, by the gradient that it gives the model's outputs.

With a mean, the absolute values of that gradient add up to about the same at all ranks. With a sum, they grow with a
rank's batch, so weighting the gradients by the batch sizes would count those twice.
"""

from collections.abc import Sequence
from itertools import pairwise
from math import isfinite, sqrt
from statistics import fmean
from typing import NamedTuple

import torch
from torch import Tensor

WATCHED_PASSES, FEWEST_PASSES = 48, 5
LEAST_RATIO = 1.2
"""of the largest batch to the smallest. Below it, a sum changes the learning rate by less than 1 %"""
NEIGHBOURS = 3
"""passes on each side"""
CHANCE = 4.0
"""standard deviations by which the rank with the largest batch may exceed that with the smallest"""

Measured = tuple[int, float]
"""a rank's batch size in a pass, and the size of its outputs' gradient"""


class OutputGradients:
    """Measures them at one rank, in the first passes whose batches are unequal."""

    def __init__(self) -> None:
        self._passes: list[tuple[int, Tensor]] = []
        self._parts: list[Tensor] = []
        """those of the running backward pass"""

    def note(self, gradient: Tensor | None, sizes: Sequence[int]) -> None:
        """Note the gradient of an output. That of a single number, such as the model's own loss, says nothing."""
        is_watched = len(self._passes) < WATCHED_PASSES and max(sizes) >= LEAST_RATIO * min(sizes)
        if is_watched and gradient is not None and _has_samples(gradient):
            wide = torch.promote_types(gradient.dtype, torch.float32)
            self._parts.append(torch.linalg.vector_norm(gradient.detach(), 1, dtype=wide))

    def end_pass(self, size: int) -> None:
        """End a backward pass over so many samples; 0 if it has trained nothing, as in ``torch.autograd.grad``."""
        parts, self._parts = self._parts, []
        if size and parts:
            self._passes.append((size, torch.stack([part.to(parts[0]) for part in parts]).sum()))

    def read(self) -> list[Measured]:
        """Return what has been measured. This waits for a GPU."""
        return [(size, float(total)) for size, total in self._passes]


class _Extremes(NamedTuple):
    """The ranks with the largest and the smallest batch of a pass."""

    ratio: float
    """of their batch sizes"""
    large: float
    """the size of the gradient at the first"""
    small: float


def is_summed(by_rank: Sequence[Sequence[Measured]]) -> bool:
    """Return whether the gradients fit a sum better than a mean, by more than chance could explain."""
    if len(set(map(len, by_rank))) > 1:  # the passes cannot be matched
        return False
    passes = []
    for measured in zip(*by_rank, strict=True):
        (most, large), (fewest, small) = max(measured), min(measured)
        if isfinite(large + small):  # a scaler may overflow
            passes.append(_Extremes(most / fewest, large, small))
    passes = _without_trend(passes)
    if len(passes) < FEWEST_PASSES:
        return False

    excess = sum(one.large - one.small for one in passes)
    excess_of_sum = sum(one.large * (1 - 1 / one.ratio) for one in passes)
    variance = fmean((later.large - earlier.large) ** 2 for earlier, later in pairwise(passes)) / 2
    noise = sqrt(variance * sum(1 + one.ratio for one in passes))  # a smaller batch has more of it
    return excess > max(excess_of_sum / 2, CHANCE * noise)


def _without_trend(passes: Sequence[_Extremes]) -> list[_Extremes]:
    """Measure each pass by its neighbours, because gradients shrink quickly at the start of a training."""
    scaled = []
    for number, one in enumerate(passes):
        neighbours = [*passes[:number][-NEIGHBOURS:], *passes[number + 1 :][:NEIGHBOURS]]
        if total := sum(neighbour.large for neighbour in neighbours):
            usual = total / len(neighbours)
            scaled.append(one._replace(large=one.large / usual, small=one.small / usual))
    return scaled


def _has_samples(gradient: Tensor) -> bool:
    return gradient.dim() > 0 and gradient.layout == torch.strided and not gradient.is_nested
