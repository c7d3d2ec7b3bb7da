"""Top-k in each block of a matrix, as in DeMo and SparseLoCo."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import pi, prod
from typing import TYPE_CHECKING, Literal, NamedTuple

from manyhands.updates.compression import COMPRESSIONS, Compression, MeanOver, Sparse, Stream
from manyhands.updates.quantisation import as_bytes, as_floats, pack, unpack
from manyhands.utils.errors import OptionName, UserError

if TYPE_CHECKING:
    import torch
    from torch import Tensor

SIDE = 64
"""the most rows and columns of a block"""
PLACE = 12
"""bits of a position in a block"""


@COMPRESSIONS.register("block-top-k")
@dataclass(frozen=True)
class BlockTopK(Sparse):
    """The k largest numbers in each block of 64 · 64 numbers of a layer's matrix: (bits + 12) / 8 · k bytes a block.

    With ``dct``, these are the strongest frequencies of each block (DeMo, https://arxiv.org/abs/2411.19870). All norms
    and biases together are one matrix with one row.

    With ``bits=2``, the first bit of a number is its sign. The second says whether the magnitude is above the mean of
    those sent for this block. The mean magnitudes of both groups are sent as well, in 8 bytes. This is our own choice.
    """

    bits: Literal[2, 32] = 32
    """the bits of each number that is sent"""
    dct: bool = False
    """send frequencies, after a discrete cosine transform"""

    paper = "Sarfi et al. 2025, Communication Efficient LLM Pre-training with SparseLoCo"
    url = "https://arxiv.org/abs/2508.15706"
    layerwise = True

    def quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        return min((self.entries(tiling.size) if self.bits == 32 else 1) / tiling.size for tiling in _tilings(shapes))

    def usual_quality(self, shapes: tuple[tuple[int, ...], ...]) -> float:
        return min(self.entries(tiling.size) / tiling.size for tiling in _tilings(shapes))

    def encode(self, vector: "Tensor", stream: Stream) -> "Tensor":
        import torch

        if not len(vector):
            return as_bytes(vector)
        places, values, levels = [], [], []
        for tiling in _tilings(stream.shapes):
            blocks = self._blocks(torch.cat([vector[layer] for layer in tiling.layers]), tiling)
            chosen = blocks.abs().topk(self.entries(tiling.size), sorted=False).indices
            sent = blocks.gather(1, chosen)
            places.append(chosen.flatten())
            if self.bits == 2:
                magnitudes = sent.abs()
                large = magnitudes > magnitudes.mean(1, keepdim=True)
                for group in (~large, large):
                    levels.append((magnitudes * group).sum(1) / group.sum(1).clamp(min=1))
                sent = large + 2 * (sent < 0)
            values.append(sent.flatten())
        packed = pack(torch.cat(values), 2) if self.bits == 2 else torch.cat(values)
        return as_bytes(*levels, packed, pack(torch.cat(places), PLACE))

    def decode(self, payload: "Tensor", stream: Stream) -> "Tensor":
        import torch

        vector = payload.new_empty(stream.size, dtype=torch.float32)
        for tiling, (places, numbers) in zip(_tilings(stream.shapes), self._unpack(payload, stream), strict=True):
            self._write(vector, numbers.new_zeros(tiling.blocks, tiling.size).scatter_(1, places, numbers), tiling)
        return vector

    def mean_of_senders(self, payloads: "Sequence[Tensor]", stream: Stream) -> "Tensor":
        import torch

        vector = payloads[0].new_empty(stream.size, dtype=torch.float32)
        if vector.is_meta:
            return vector
        messages = [self._unpack(payload, stream) for payload in payloads]
        for tiling, *sent in zip(_tilings(stream.shapes), *messages, strict=True):
            totals, senders = vector.new_zeros(2, tiling.blocks, tiling.size)
            for places, numbers in sent:  # one message at a time, so that a GPU adds in the order of ranks too
                totals.scatter_add_(1, places, numbers)
                senders.scatter_add_(1, places, torch.ones_like(numbers))
            self._write(vector, totals / senders.clamp(min=1), tiling)
        return vector

    def _unpack(self, payload: "Tensor", stream: Stream) -> "list[tuple[Tensor, Tensor]]":
        """For each tiling, the positions in a message and the numbers there, both [blocks, k]."""
        import torch

        tilings = _tilings(stream.shapes)
        counts = [tiling.blocks * self.entries(tiling.size) for tiling in tilings]
        heads = [8 * tiling.blocks if self.bits == 2 else 0 for tiling in tilings]
        tail = PLACE * -(-sum(counts) // 8)
        levels, body, places = payload.split_with_sizes([sum(heads), len(payload) - sum(heads) - tail, tail])
        chosen = unpack(places, sum(counts), PLACE).long().split_with_sizes(counts)
        values = (unpack(body, sum(counts), 2) if self.bits == 2 else as_floats(body)).split_with_sizes(counts)
        entries = []
        for tiling, where, sent, means in zip(tilings, chosen, values, levels.split_with_sizes(heads), strict=True):
            numbers = sent.view(tiling.blocks, -1)
            if self.bits == 2:
                small, large = as_floats(means).view(2, -1, 1)
                numbers = torch.where(numbers % 2 == 1, large, small) * (1 - (numbers & 2).float())
            entries.append((where.view(tiling.blocks, -1), numbers))
        return entries

    def _write(self, vector: "Tensor", blocks: "Tensor", tiling: "Tiling") -> None:
        """Put the matrices that these blocks make up into their places in a vector."""
        lengths = [layer.stop - layer.start for layer in tiling.layers]
        for layer, part in zip(tiling.layers, self._numbers(blocks, tiling).split_with_sizes(lengths), strict=True):
            vector[layer] = part

    def _blocks(self, numbers: "Tensor", tiling: "Tiling") -> "Tensor":
        """The blocks of matrices, or their frequencies, [blocks, numbers]; those at the edges are filled with zeros."""
        import torch.nn.functional as F

        down, across = tiling.counts
        right, below = across * tiling.width - tiling.columns, down * tiling.height - tiling.rows
        matrices = F.pad(numbers.view(-1, tiling.rows, tiling.columns), (0, right, 0, below))
        blocks = matrices.view(-1, tiling.height, across, tiling.width).transpose(1, 2)
        if self.dct:
            blocks = _cosines(tiling.height, blocks.device) @ blocks @ _cosines(tiling.width, blocks.device).T
        return blocks.reshape(-1, tiling.size)

    def _numbers(self, blocks: "Tensor", tiling: "Tiling") -> "Tensor":
        """Put blocks, or their frequencies, together to the flat numbers of the matrices; the inverse of `_blocks`."""
        down, across = tiling.counts
        blocks = blocks.view(-1, across, tiling.height, tiling.width)
        if self.dct:
            blocks = _cosines(tiling.height, blocks.device).T @ blocks @ _cosines(tiling.width, blocks.device)
        matrices = blocks.transpose(1, 2).reshape(-1, down * tiling.height, across * tiling.width)
        return matrices[:, : tiling.rows, : tiling.columns].reshape(-1)


def check_mean_over(over: MeanOver, compression: Compression) -> None:
    """Raise UserError if a strategy cannot take this mean with this compression."""
    if over == "senders" and not (compression.lossless or isinstance(compression, BlockTopK)):
        raise UserError(
            OptionName("--strategy.mean-over"), f" senders needs the compression block-top-k or none, not {compression}"
        )


class Tiling(NamedTuple):
    """How matrices of the same shape are cut into blocks."""

    rows: int
    columns: int
    layers: tuple[slice, ...]
    """their places in the vector"""

    @property
    def height(self) -> int:
        """Rows of a block."""
        return min(SIDE, self.rows)

    @property
    def width(self) -> int:
        """Columns of a block."""
        return min(SIDE, self.columns)

    @property
    def size(self) -> int:
        """Numbers in a block."""
        return self.height * self.width

    @property
    def counts(self) -> tuple[int, int]:
        """Blocks from top to bottom of a matrix, and from left to right."""
        return -(-self.rows // self.height), -(-self.columns // self.width)

    @property
    def blocks(self) -> int:
        """The number of blocks in all matrices."""
        numbers: int = sum(layer.stop - layer.start for layer in self.layers)
        return prod(self.counts) * numbers // (self.rows * self.columns)


@lru_cache
def _tilings(shapes: tuple[tuple[int, ...], ...]) -> tuple[Tiling, ...]:
    """The layers of a vector by the shape of their matrices; norms and biases are together."""
    layers: dict[tuple[int, int], list[slice]] = {}
    start = 0
    for shape in shapes:
        size = prod(shape)
        matrix = (shape[0], size // shape[0]) if len(shape) > 1 else (1, 0)
        if size:
            layers.setdefault(matrix, []).append(slice(start, start + size))
        start += size
    lengths = {matrix: sum(layer.stop - layer.start for layer in places) for matrix, places in layers.items()}
    return tuple(Tiling(rows, columns or lengths[rows, 0], tuple(at)) for (rows, columns), at in layers.items())


@lru_cache
def _cosines(size: int, device: "torch.device") -> "Tensor":
    """The orthogonal matrix of the discrete cosine transform (DCT-II) of vectors of this length."""
    import torch

    places = torch.arange(size, dtype=torch.float64, device="cpu")
    waves: Tensor = torch.cos(pi / size * (places + 0.5) * places[:, None]) * (2 / size) ** 0.5
    waves[waves.abs() < 1e-12] = 0  # cos(π / 2) is not quite 0, and DeMo takes a full step for any sign
    waves[0] /= 2**0.5
    return waves.to(device, torch.float32)
