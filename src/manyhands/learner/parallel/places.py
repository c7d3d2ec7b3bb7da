"""Where a worker's weights are in the vector of the whole model. An index for each would be larger than the model."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.utils.pytorch.paging import WINDOW, windows
from manyhands.utils.pytorch.spill import release_pages

Spans = NDArray[np.int64]
"""[k, 2]: the start and the end of each range of consecutive positions, in the order in which a worker has them"""


def span(start: int, length: int) -> Spans:
    return np.array([[start, start + length]], np.int64)


def joined(parts: Iterable[Spans]) -> Spans:
    return np.concatenate([np.empty((0, 2), np.int64), *parts])


def spans_of(positions: Tensor) -> Spans:
    """From a tensor that has each position as a number."""
    found = []
    for (piece,) in windows(positions):
        numbers = piece.numpy()
        ends = np.flatnonzero(np.diff(numbers) != 1)
        found.append(np.stack([numbers[np.append(0, ends + 1)], numbers[np.append(ends, -1)] + 1], 1).astype(np.int64))
    return joined(found)


def sliced(spans: Spans, start: int, stop: int) -> Spans:
    """The positions from number ``start`` to number ``stop``."""
    lengths = spans[:, 1:] - spans[:, :1]
    kept: Spans = spans[:, :1] + (np.array([start, stop]) - (lengths.cumsum(0) - lengths)).clip(0, lengths)
    return kept[kept[:, 0] < kept[:, 1]]


class Holders:
    """How many workers have each position, if each of these spans is at a number of ``copies``."""

    def __init__(self, spans: Spans, copies: int = 1) -> None:
        edges, places = np.unique(spans.flatten(), return_inverse=True)
        changes = np.bincount(places, np.tile([copies, -copies], len(spans))).astype(np.int64)
        self._edges: list[int] = edges[changes != 0].tolist()
        self._counts: list[int] = changes[changes != 0].cumsum().tolist()

    def pieces(self, spans: Spans) -> Iterator[tuple[int, int, int]]:
        """The spans, cut where that number changes and where a `WINDOW` ends: each start, length and number."""
        for start, stop in spans.tolist():
            while start < stop:
                place = bisect_right(self._edges, start)
                end = min(stop, self._edges[place], (start // WINDOW + 1) * WINDOW)
                yield start, end - start, self._counts[place - 1]
                start = end


class _Patch(NamedTuple):
    """Rows at equal distances in one window of the model's vector. A worker has them one after another."""

    own: int
    """where they start in the worker's vector"""
    start: int
    length: int
    holders: int
    rows: int = 1
    stride: int = 1

    def of_worker(self, weights: Tensor) -> Tensor:
        return weights[self.own : self.own + self.rows * self.length].view(self.rows, self.length)

    def of_model(self, part: Tensor, offset: int) -> Tensor:
        start = self.start - offset
        return part[start : start + (self.rows - 1) * self.stride + self.length].unfold(0, self.length, self.stride)

    def with_row(self, row: "_Patch") -> "_Patch | None":
        """None if that row does not continue this patch."""
        stride = row.start - self.start if self.rows == 1 else self.stride
        if row.holders != self.holders or row.start != self.start + self.rows * stride or stride < self.length:
            return None
        if self.rows == 1 and stride == self.length:
            return self._replace(length=self.length + row.length)
        return self._replace(rows=self.rows + 1, stride=stride) if row.length == self.length else None


class Places:
    """Moves numbers between one worker's vector and that of the model.

    In place of the model's vector, a method can take the part of it that is a `WINDOW` and begins at ``start``.
    """

    def __init__(self, spans: Spans, holders: Holders) -> None:
        self.size = 0
        """of the worker's vector"""
        self._windows: dict[int, list[_Patch]] = {}
        last = None
        for start, length, count in holders.pieces(spans):
            row, patches = _Patch(self.size, start, length, count), self._windows.setdefault(start // WINDOW, [])
            if patches is last and (longer := patches[-1].with_row(row)):
                patches[-1] = longer
            else:
                patches.append(row)
            self.size, last = self.size + length, patches

    def pairs(self, weights: Tensor, whole: Tensor, start: int = 0) -> Iterator[tuple[Tensor, Tensor, int]]:
        """Views of the same weights in both vectors, with the number of workers that have them."""
        for first in range(start, start + len(whole), WINDOW):
            for patch in self._windows.get(first // WINDOW, ()):
                yield patch.of_worker(weights), patch.of_model(whole, start), patch.holders
            release_pages()

    def take(self, whole: Tensor, device: torch.device | None = None) -> Tensor:
        """A new vector with the worker's weights."""
        weights = torch.empty(self.size, dtype=whole.dtype, device=device or whole.device)
        for own, values, _ in self.pairs(weights, whole):
            own.copy_(values)
        return weights

    def contribute(self, weights: Tensor, zeros: Tensor, start: int = 0) -> Tensor:
        """Write what the worker adds to the mean of all: its weights, each divided by its number of holders."""
        for own, place, holders in self.pairs(weights, zeros, start):
            place.copy_(own.to(zeros.device) / holders)
        return zeros

    def squared_distance(self, weights: Tensor, whole: Tensor, start: int = 0, *, without_last: int = 0) -> float:
        """The worker's share of the mean squared distance of all copies from these weights.

        ``without_last``: how many numbers at the end of the worker's vector do not count.
        """
        end, distance = weights.storage_offset() + self.size - without_last, 0.0
        for own, mean, holders in self.pairs(weights, whole, start):
            counted = max(0, end - own.storage_offset())
            differences = (own.to(mean.device) - mean).flatten()[:counted]
            distance += float(differences.square_().sum()) / holders
        return distance

    @cached_property
    def holders(self) -> Sequence[tuple[slice, int]]:
        """The parts of the worker's vector, each with the number of workers that have it."""
        patches = (patch for window in self._windows.values() for patch in window)
        return [(slice(one.own, one.own + one.rows * one.length), one.holders) for one in patches]
