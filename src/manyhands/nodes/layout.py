"""Where the parts of a model are in its flat vectors."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import accumulate, pairwise
from math import prod
from typing import NamedTuple, Self

import torch
from torch import Tensor, nn

from manyhands.learner.adapters import Adapter
from manyhands.optim.optimizers import shapes_of
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import (
    acts_as,
    dense_layers,
    final_convolutions,
    shard,
    statistics_buffers,
    trainable,
)

Ranges = tuple[range, ...]
"""positions in the weights [P], ascending"""

NORMS = (nn.modules.batchnorm._NormBase, nn.GroupNorm, nn.LayerNorm, nn.RMSNorm)
"""normalisation layers: batch, instance, group, layer and root-mean-square norms"""


class Corrected(NamedTuple):
    """Where a layer's weight W and its adapter are in the vector, if a server corrects W (`Layout.with_products`)."""

    weight: range
    a: range
    b: range
    rank: int
    scale: float
    transposed: bool
    """whether W is [in, out]"""

    @classmethod
    def of(cls, weight: Tensor, adapter: Adapter, places: Mapping[int, range]) -> Self:
        """``places``: of all tensors in the vector, by id."""
        a, b = adapter.a.weight, adapter.b.weight
        return cls(places[id(weight)], places[id(a)], places[id(b)], len(a), adapter.scale, adapter.transposed)

    def product(self, vector: Tensor) -> Tensor:
        """scale · B A for the A and B in a vector, as long as W."""
        a, b = (vector[part.start : part.stop] for part in (self.a, self.b))
        product = b.view(-1, self.rank) @ a.view(self.rank, -1)
        return self.scale * (product.T if self.transposed else product).flatten()


@dataclass(frozen=True)
class Layout:
    """Where each tensor of a model lies in the vector of its weights: first T ``parameters``, then the ``buffers``."""

    parameters: int
    buffers: int
    shapes: tuple[tuple[int, ...], ...] = ()
    """the shapes of the trainable tensors, in their order in the vector"""
    norms: Ranges = ()
    """positions of the norm layers: scales, shifts and batch statistics"""
    linears: tuple[Ranges, ...] = ()
    """positions of each linear layer, in the order in which they compute"""
    variances: Ranges = ()
    """positions of the variances of batch norms, which cannot be negative"""
    frozen: int = 0
    """how many parameters the model has that are not trained, and so are not in the vector"""
    corrected: tuple[Corrected, ...] = ()
    """layers whose weights a server corrects after it has averaged their adapters"""
    names: Mapping[str, range] = field(default_factory=dict, compare=False, repr=False)
    """positions of each tensor, by its name in the model"""
    final_convolutions: tuple[Ranges, ...] = ()
    """positions of each convolution that computes after all linear layers, in that order"""

    @classmethod
    def of(cls, module: nn.Module) -> "Layout":
        """The layout of a module's vectors. The module can be on device "meta"."""
        parameters, buffers = trainable(module), statistics_buffers(module)
        places: dict[int, range] = {}
        end = 0
        for tensor in (*parameters, *buffers):
            places[id(tensor)] = range(end, end := end + tensor.numel())
        layers = list(module.modules())
        named = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
        return cls(
            parameters=sum(tensor.numel() for tensor in parameters),
            buffers=sum(tensor.numel() for tensor in buffers),
            shapes=shapes_of(module),
            norms=_places(_tensors([layer for layer in layers if acts_as(layer, NORMS)]), places),
            linears=tuple(_places(_tensors([layer]), places) for layer in dense_layers(module)),
            variances=_places([t for name, t in module.named_buffers() if name.endswith("running_var")], places),
            frozen=sum(parameter.numel() for parameter in module.parameters() if id(parameter) not in places),
            corrected=tuple(
                Corrected.of(layer.weight, adapter, places)
                for layer in layers
                if isinstance(adapter := getattr(layer, "adapter", None), Adapter)
                if isinstance(layer.weight, Tensor) and id(layer.weight) in places
            ),
            names={name: places[id(tensor)] for name, tensor in named if id(tensor) in places},
            final_convolutions=tuple(_places(_tensors([layer]), places) for layer in final_convolutions(module)),
        )

    def to_json(self) -> dict[str, int]:
        """The entry ``model`` of ``run.json``."""
        sizes = {"parameters": self.parameters, "buffers": self.buffers}
        return sizes | {"frozen": self.frozen} if self.frozen else sizes

    def shard(self, place: int, shards: int) -> slice:
        """Where one of ``shards`` nearly equal parts of the T parameters is, as in tensor_split."""
        return shard(self.parameters, place, shards)

    def pieces(self, part: slice) -> tuple[tuple[int, ...], ...]:
        """The shapes of the tensors in a part of the parameters. Unless that is all of them, they are flat."""
        start, stop, _ = part.indices(self.parameters)
        if stop - start == self.parameters:
            return self.shapes
        ends = [min(stop, max(start, end)) for end in accumulate(map(prod, self.shapes), initial=0)]
        return tuple((end - begin,) for begin, end in pairwise(ends) if end > begin)

    def layers(self, size: int) -> tuple[tuple[int, ...], ...]:
        """The shapes of the tensors in a vector of this many numbers: parameters, all weights, or just a part."""
        whole = self.parameters + self.buffers
        if size == whole or self.parameters < size == sum(map(len, self.trained)):
            return (*self.shapes, (size - self.parameters,))
        return self.shapes if size == self.parameters else ((size,),)

    def statistics_in(self, size: int) -> int:
        """How many statistics end a vector of this many numbers: all weights, what a client can change, or no more."""
        return size - self.parameters if size in (self.parameters + self.buffers, self.trained_size) else 0

    # ---- parts of the weights

    def positions(self, *names: str) -> Ranges:
        """The positions of the layers or tensors with these ``names``, such as ``"head"`` or ``"head.bias"``.

        A name can be a pattern, such as ``"blocks.*.norm"``. Raises UserError if one matches nothing.
        """
        found: set[range] = set()
        for name in names:
            parts = {part for path, part in self.names.items() if _is_within(path, name)}
            if not parts:
                known = ", ".join([*self.names][:12]) + ", …" * (len(self.names) > 12)
                raise UserError(f"the weights have no layer or tensor {name!r}: they have {known or 'no names here'}")
            found |= parts
        return _joined(found)

    @cached_property
    def layer_names(self) -> list[str]:
        """The names of the layers that have weights, in themselves or in their children."""
        return list(dict.fromkeys(layer for path in self.names for layer in _enclosing(path)[:-1]))

    def layers_at(self, ranges: Iterable[range]) -> list[str]:
        """Return the names of the largest layers, or else of the tensors, that have weights at these positions."""
        mask = self.mask(ranges)
        chosen = [path for path, part in self.names.items() if mask[part.start : part.stop].any()]
        mixed = {layer for path in self.names.keys() - chosen for layer in _enclosing(path)}
        return list(dict.fromkeys(next(name for name in _enclosing(path) if name not in mixed) for path in chosen))

    def others(self, ranges: Iterable[range]) -> Ranges:
        """The positions in the weights outside the ranges, which are ascending."""
        gaps, start = [], 0
        for taken in ranges:
            gaps.append(range(start, taken.start))
            start = taken.stop
        gaps.append(range(start, self.parameters + self.buffers))
        return tuple(gap for gap in gaps if gap)

    @cached_property
    def own_statistics(self) -> Ranges:
        """The positions of the statistics that are not those of norm layers, such as counters of steps."""
        gaps = (range(max(gap.start, self.parameters), gap.stop) for gap in self.others(self.norms))
        return tuple(filter(None, gaps))

    def mask(self, ranges: Iterable[range]) -> Tensor:
        """True at these positions, bool [P]."""
        mask = torch.zeros(self.parameters + self.buffers, dtype=torch.bool, device="cpu")
        for part in ranges:
            mask[part.start : part.stop] = True
        return mask

    @staticmethod
    def take(weights: Tensor, ranges: Sequence[range]) -> Tensor:
        """A copy of the weights at these positions, as one vector."""
        return torch.cat([weights[part.start : part.stop] for part in ranges] or [weights[:0]])

    @staticmethod
    def put(weights: Tensor, ranges: Sequence[range], values: Tensor) -> None:
        """Write values at these positions: the inverse of ``take``."""
        start = 0
        for part in ranges:
            weights[part.start : part.stop] = values[start : start + len(part)]
            start += len(part)

    # ---- adapters whose mean is corrected

    @cached_property
    def trained(self) -> Ranges:
        """The positions of everything that a client can change: all but the weights that a server corrects."""
        return self.others(layer.weight for layer in self.corrected)

    @cached_property
    def trained_size(self) -> int:
        """How many positions are `trained`."""
        return sum(map(len, self.trained))

    def with_products(self, change: Tensor) -> Tensor:
        """A client's change of its weights [P], from that of the positions ``trained``.

        In place of the change of W, which is zero, it has the product of the changes of B and A. The mean over the
        clients then has the mean of the products, from which `correct` subtracts the product of the means.
        """
        whole = change.new_zeros(self.parameters + self.buffers)
        self.put(whole, self.trained, change)
        for layer in self.corrected:
            whole[layer.weight.start : layer.weight.stop] = layer.product(whole)
        return whole

    def correct(self, mean: Tensor) -> None:
        """Finish the mean of such changes [P], in place.

        With the changes bᵢ and aᵢ of client i, mean((B + bᵢ)(A + aᵢ)) − (B + mean(bᵢ))(A + mean(aᵢ)) equals
        mean(bᵢ aᵢ) − mean(bᵢ) mean(aᵢ). This is what W has to change by, so that the mean of the clients' models is the
        server's model.
        """
        for layer in self.corrected:
            mean[layer.weight.start : layer.weight.stop] -= layer.product(mean)


def _enclosing(path: str) -> list[str]:
    """Return ``a``, ``a.b`` and ``a.b.c`` for the ``path`` ``a.b.c``."""
    return list(accumulate(path.split("."), lambda layer, name: f"{layer}.{name}"))


def _is_within(path: str, pattern: str) -> bool:
    return any(name == pattern or fnmatchcase(name, pattern) for name in _enclosing(path))


def _tensors(layers: Iterable[nn.Module]) -> list[Tensor]:
    return [tensor for layer in layers for tensor in (*layer.parameters(), *layer.buffers())]


def _places(tensors: Iterable[Tensor], places: dict[int, range]) -> Ranges:
    """The positions of some tensors, ascending; adjacent ranges are joined."""
    return _joined({places[id(tensor)] for tensor in tensors if id(tensor) in places})


def _joined(found: Iterable[range]) -> Ranges:
    joined: list[range] = []
    for part in sorted(found, key=lambda part: part.start):
        if joined and joined[-1].stop == part.start:
            joined[-1] = range(joined[-1].start, part.stop)
        elif part:
            joined.append(part)
    return tuple(joined)
