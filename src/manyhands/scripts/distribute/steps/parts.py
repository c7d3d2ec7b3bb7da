"""How the ranks of a worker divide the model among themselves, so that each exchanges one part."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from math import prod

from manyhands.nodes.layout import Layout
from manyhands.utils.pytorch.tensors import shard

Shapes = tuple[tuple[int, ...], ...]


def cut_vector(layout: Layout, count: int, *, whole_layers: bool) -> list[slice]:
    """The part of the weights [P] at each position. The first has the end, with the buffers, as DDP has rank 0's."""
    starts = [shard(layout.parameters, place, count).start for place in range(count)]
    if whole_layers:
        starts = _at_borders(starts, layout.shapes)
    ends = [*starts, layout.parameters + layout.buffers]
    return [slice(start, stop) for start, stop in pairwise(ends)][::-1]


def _at_borders(starts: Sequence[int], shapes: Shapes) -> list[int]:
    """Move each start to the nearest one of a tensor, but leave at least one tensor for each part."""
    borders = list(accumulate(map(prod, shapes[:-1]), initial=0))
    moved, first = [], 0
    for place, start in enumerate(starts):
        later_parts = len(starts) - place - 1
        candidates = range(first, len(borders) - later_parts)
        nearest = min(candidates, key=lambda number: abs(borders[number] - start))
        moved.append(borders[nearest])
        first = nearest + 1
    return moved


def layout_of_part(layout: Layout, part: slice) -> Layout:
    """The layout of a part of the weights. Tensors that it has only in part are flat."""
    if part.stop - part.start == layout.parameters + layout.buffers:
        return layout
    shapes = []
    for shape, place in zip(layout.shapes, places_in(part, layout.shapes), strict=True):
        if size := place.stop - place.start:
            shapes.append(shape if size == prod(shape) else (size,))
    if part.stop > layout.parameters:
        return with_shapes(layout, tuple(shapes))
    return replace(with_shapes(layout, tuple(shapes)), buffers=0, norms=())


def with_shapes(layout: Layout, shapes: Shapes) -> Layout:
    """The layout of a vector that has the same buffers after other parameters, such as shards."""
    parameters = sum(map(prod, shapes))
    shift = parameters - layout.parameters
    statistics = [range(max(norm.start, layout.parameters) + shift, norm.stop + shift) for norm in layout.norms]
    return Layout(parameters=parameters, buffers=layout.buffers, shapes=shapes, norms=tuple(filter(None, statistics)))


def places_in(part: slice, shapes: Shapes) -> list[slice]:
    """Where each tensor is within a part of the weights; empty for those outside of it."""
    ends = [min(max(end, part.start), part.stop) - part.start for end in accumulate(map(prod, shapes), initial=0)]
    return [slice(start, stop) for start, stop in pairwise(ends)]
