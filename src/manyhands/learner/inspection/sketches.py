"""Reduces tensors of any size to a few numbers, which tell whether they have changed by more than rounding."""

from collections.abc import Iterable
from functools import cache
from math import dist, sqrt
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from manyhands.utils import seeds
from manyhands.utils.observations import Observation

PROJECTIONS = 4
ROUNDING = 2e-5
"""the least relative tolerance of anything that a model computes"""
MARGIN = 8
"""how many times larger than an observed disturbance a difference must be, to count as a change"""
_WIDTH = 1021
"""numbers in a row. It is prime, so that the rows of a weight matrix do not line up with these"""
_AT_ONCE = 256 * _WIDTH


class Sketch(NamedTuple):
    """Random projections of some tensors. The distance of two sketches estimates that of their tensors."""

    values: list[float]
    norm: float
    """of the tensors"""

    @classmethod
    def of(cls, tensors: Iterable[Tensor]) -> "Sketch":
        """Project the tensors. Numbers that are not finite count as 0."""
        generator, folded, squares = seeds.stream("sketch", "rows"), np.zeros(_WIDTH), 0.0
        for tensor in tensors:
            for part in torch.split(tensor.detach().to_dense().flatten(), _AT_ONCE):
                numbers = part.real.to("cpu", torch.float64).nan_to_num(0, 0, 0).numpy()
                rows = np.pad(numbers, (0, -len(numbers) % _WIDTH)).reshape(-1, _WIDTH)
                folded += np.einsum("r,rw->w", 0.5 + generator.random(len(rows)), rows)  # unlike @, it has no threads
                squares += float(np.einsum("n,n->", numbers, numbers))
        return cls(np.einsum("w,wp->p", folded, _directions()).tolist(), sqrt(squares))

    def change_to(self, other: "Sketch") -> float:
        """Return the distance to another sketch, relative to the larger norm."""
        return dist(self.values, other.values) / (max(self.norm, other.norm) or 1.0)

    def observation(self, *, least: float, disturbance: float = 0.0) -> Observation:
        """Return the sketch with its tolerance. ``least`` and the observed ``disturbance`` are relative to its norm."""
        tolerance = self.norm * (least + MARGIN * disturbance)
        values = [float(f"{value:.8g}") for value in self.values]
        return Observation(values=values, tolerance=float(f"{tolerance:.2g}"))


@cache
def _directions() -> np.ndarray:
    """Return uniform numbers [_WIDTH, PROJECTIONS], scaled so that projections keep lengths on average."""
    uniform = seeds.stream("sketch", "columns").random((_WIDTH, PROJECTIONS))
    return (uniform - 0.5) * sqrt(12 / PROJECTIONS)
