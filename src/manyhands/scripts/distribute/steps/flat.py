"""Tensors of any types as one float32 vector that takes no memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.scripts.distribute.torch_private import copy_each
from manyhands.updates.chunks import Sliced, ranges, scratch, views_of, within

PIECE = 2**20
"""numbers that are copied at a time"""
GPU_PIECE = 2**24
"""the same on a GPU, where each operation takes longer to start"""
REMEMBERED = 4096
"""the most places whose views a vector keeps, because each exchange asks for the same ones"""


class _Stretch(NamedTuple):
    """Views of the numbers at a place, which all have one type."""

    views: list[Tensor]
    lengths: list[int]


class FlatVector:
    """A `Sliced` vector on the device of the first tensor. Reading a slice copies it; assigning changes the tensors.

    ``orders``: the `memory_order` in which the numbers of each tensor follow each other.
    """

    def __init__(self, tensors: Sequence[Tensor], orders: Sequence[Sequence[int]]) -> None:
        ordered = (tensor.data.permute(tuple(order)) for tensor, order in zip(tensors, orders, strict=True))
        self.tensors = [tensor.view(-1) if tensor.is_contiguous() else tensor for tensor in ordered]
        """views of them: vectors, unless they have gaps in memory"""
        self.device = tensors[0].device
        self._starts = list(accumulate(map(Tensor.numel, self.tensors), initial=0))
        self._has_gaps = any(tensor.dim() > 1 for tensor in self.tensors)
        kinds = groupby(self.tensors, lambda tensor: (tensor.dtype, tensor.device))
        self._kind_ends = list(accumulate(sum(map(Tensor.numel, alike)) for _, alike in kinds))
        self._is_plain = all(
            tensor.is_contiguous() and (tensor.dtype, tensor.device) == (torch.float32, self.device)
            for tensor in self.tensors
        )
        self._stretches: dict[tuple[int, int], _Stretch | None] = {}

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, place: slice) -> Tensor:
        place = bounded(place, len(self))
        pieces = list(self.pieces(place))
        if len(pieces) == 1:
            return self.exact(place).to(self.device, torch.float32)
        numbers = torch.empty(place.stop - place.start, dtype=torch.float32, device=self.device)
        for piece in pieces:
            numbers[relative(piece, place)] = self.exact(piece)
        return numbers

    def borrow(self, place: slice) -> Tensor:
        """Like reading a slice, but a place within one float32 tensor is not copied."""
        if not (stretch := self._stretch(place)):
            return self[place]
        first = stretch.views[0]
        if len(stretch.views) == 1:
            return first.float()
        if first.is_cpu and first.dtype == torch.float32:
            return torch.cat(stretch.views, out=scratch(sum(stretch.lengths)))
        return torch.cat(stretch.views).float()

    def __setitem__(self, place: slice, numbers: Tensor) -> None:
        """Copy numbers into the tensors. Those in float64 are rounded only if they change."""
        if stretch := self._stretch(place):
            torch.split_with_sizes_copy(numbers.to(stretch.views[0]), stretch.lengths, out=stretch.views)
            return
        place = bounded(place, len(self))
        for piece in self.pieces(place):
            held = self._tensors_at(piece)
            vectors = self._vectors(held)
            targets, values = self._trimmed(vectors, held, piece), numbers[relative(piece, place)]
            sources = values.to(targets[0]).split_with_sizes([target.numel() for target in targets])
            if targets[0].itemsize > 4:
                sources = tuple(map(_finer_if_equal, targets, sources))
            copy_each(targets, sources)
            if self._has_gaps:
                for tensor, vector in zip(self.tensors[held], vectors, strict=True):
                    tensor.copy_(vector.view_as(tensor))

    def views(self, place: slice) -> list[Tensor] | None:
        """See `views_of`."""
        held = self._tensors_at(place)
        return self._trimmed(self.tensors[held], held, place) if self._is_plain else None

    def pieces(self, place: slice) -> Iterator[slice]:
        """Cut a place into short ones, each within tensors of one type."""
        start, length = place.start, PIECE if self.device.type == "cpu" else GPU_PIECE
        for kind_end in self._kind_ends:
            stop = min(kind_end, place.stop)
            if start < stop:
                yield from (within(slice(start, stop), piece) for piece in ranges(stop - start, length))
                start = stop

    def exact(self, piece: slice) -> Tensor:
        """A copy of one of the `pieces`, in the type of its tensors."""
        held = self._tensors_at(piece)
        return torch.cat(self._trimmed(self._vectors(held), held, piece))

    def _stretch(self, place: slice) -> _Stretch | None:
        """The views of a place, if one operation can copy them."""
        ends = place.start, place.stop
        if ends not in self._stretches:
            if len(self._stretches) == REMEMBERED:
                self._stretches.popitem()
            self._stretches[ends] = self._new_stretch(bounded(place, len(self)))
        return self._stretches[ends]

    def _new_stretch(self, place: slice) -> _Stretch | None:
        if self._has_gaps or list(self.pieces(place)) != [place]:
            return None
        held = self._tensors_at(place)
        views = [view for view in self._trimmed(self.tensors[held], held, place) if view.numel()]
        if views[0].itemsize > 4 or views[0].device != self.device:
            return None
        return _Stretch(views, list(map(Tensor.numel, views)))

    def _tensors_at(self, piece: slice) -> slice:
        return slice(bisect_right(self._starts, piece.start) - 1, bisect_left(self._starts, piece.stop))

    def _vectors(self, held: slice) -> list[Tensor]:
        """Return these tensors as vectors. Those with gaps are copies."""
        return [tensor.flatten() for tensor in self.tensors[held]] if self._has_gaps else self.tensors[held]

    def _trimmed(self, vectors: list[Tensor], held: slice, piece: slice) -> list[Tensor]:
        trimmed = list(vectors)
        trimmed[-1] = trimmed[-1][: piece.stop - self._starts[held.stop - 1]]
        trimmed[0] = trimmed[0][piece.start - self._starts[held.start] :]
        return trimmed


@dataclass(frozen=True)
class VectorWindow:
    """A view of a place in a `Sliced` vector."""

    vector: Sliced
    place: slice

    def __len__(self) -> int:
        return int(self.place.stop - self.place.start)

    def __getitem__(self, place: slice) -> Tensor:
        return self.vector[absolute(place, self.place)]

    def __setitem__(self, place: slice, numbers: Tensor) -> None:
        self.vector[absolute(place, self.place)] = numbers

    def views(self, place: slice) -> list[Tensor] | None:
        return views_of(self.vector, absolute(place, self.place))


def memory_order(tensor: Tensor) -> list[int]:
    """Its dimensions, from the outermost in memory to the innermost; (0, 2, 3, 1) for channels last."""
    if tensor.is_contiguous():
        return list(range(tensor.dim()))
    return sorted(range(tensor.dim()), key=torch.empty_like(tensor, device="meta").stride, reverse=True)


def bounded(place: slice, size: int) -> slice:
    """The place with both of its ends, in a vector of this size."""
    return slice(*place.indices(size)[:2])


def absolute(inner: slice, outer: slice) -> slice:
    """Where ``vector[outer][inner]`` is in the vector. The ends of ``inner`` may be missing."""
    start, stop, _ = inner.indices(outer.stop - outer.start)
    return slice(outer.start + start, outer.start + stop)


def relative(inner: slice, outer: slice) -> slice:
    """Where a place of a vector is in ``vector[outer]``."""
    return slice(inner.start - outer.start, inner.stop - outer.start)


def _finer_if_equal(finer: Tensor, rounded: Tensor) -> Tensor:
    return finer if finer.float().equal(rounded.float()) else rounded
