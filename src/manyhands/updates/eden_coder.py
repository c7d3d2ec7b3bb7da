"""Codes the gradients of a model with ``eden``, for the simulation, real processes and scripts alike.

A message has the code of `eden_codes`, then the exact tensors and the notes in float32, and then the masks. What a
tensor becomes does not depend on the others in its message, so DDP's buckets do not affect the result.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from itertools import accumulate, compress
from math import prod
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.updates import chunks, eden_codes
from manyhands.updates.eden_codes import SEED_BYTES
from manyhands.updates.eden_layout import CodedTensor
from manyhands.utils import seeds

Shape = tuple[int, ...]
SMALL, NARROW = 256, 8
"""A matrix with fewer numbers, or with fewer rows or columns, may travel exactly, as a vector may."""
LEAST_EXACT_BYTES, EXACT_BITS = 2**13, 0.25
"""Exact tensors may add the larger of so many bytes, and so many bits for each weight of the model."""
MOST_IN_VECTORS = 0.25
"""the share of the weights up to which coded vectors get a scale for each number. Beyond it, they get masks"""


class CodedPart:
    """Consecutive tensors of a vector that travel in one message, and some notes: exact numbers of the caller."""

    def __init__(self, pieces: Sequence["_Piece"], start: int, bits: int, notes: int) -> None:
        self._sizes = [prod(piece.tensor.shape) for piece in pieces]
        self._are_exact = [piece.is_exact for piece in pieces]
        self._are_masked = [piece.is_masked for piece in pieces]
        self.span, self.notes = slice(start, start + sum(self._sizes)), notes
        coded = [piece.tensor for piece in pieces if not piece.is_exact]
        self._layout = eden_codes.layout_at(tuple(one._replace(start=one.start - start) for one in coded), bits)
        exact_numbers = sum(compress(self._sizes, self._are_exact)) + notes
        masks = (-(-size // 8) for size in compress(self._sizes, self._are_masked))
        self._sections = [self._layout.message_bytes, 4 * exact_numbers, *masks]
        self.message_bytes = sum(self._sections)

    def encode(self, vector: Tensor, notes: Tensor, seed: int, message: Tensor) -> None:
        """Write the message for the `span` of a vector of any floating type, and for the notes, float32."""
        numbers = vector[self.span]
        tensors = numbers.split_with_sizes(self._sizes)
        code, exact, *masks = message.split_with_sizes(self._sections)
        eden_codes.encode(numbers, self._layout, seed, code)
        if len(exact):
            exact.copy_(torch.cat([*compress(tensors, self._are_exact), notes[: self.notes]]).float().view(torch.uint8))
        for tensor, mask in zip(compress(tensors, self._are_masked), masks, strict=True):
            mask.copy_(eden_codes.packed(F.pad(tensor != 0, (0, -len(tensor) % 8)).view(8, -1)))

    def decode_mean(self, messages: Tensor, vector: Tensor, notes: Tensor) -> None:
        """Write the mean of the messages, uint8 [workers, bytes], to the `span` of a vector and to the notes."""
        numbers = vector[self.span]
        tensors = numbers.split_with_sizes(self._sizes)
        codes, exact, *masks = messages.split_with_sizes(self._sections, dim=1)
        eden_codes.decode_mean(codes, self._layout, numbers)
        if exact.numel():
            mean = reduce(torch.add, (row.clone().view(torch.float32) for row in exact)).mul_(1 / len(messages))
            targets = [*compress(tensors, self._are_exact), notes[: self.notes]]
            torch._foreach_copy_(targets, mean.split_with_sizes(list(map(len, targets))))
        for tensor, mask in zip(compress(tensors, self._are_masked), masks, strict=True):
            tensor.mul_(eden_codes.unpacked(reduce(torch.bitwise_or, mask)).flatten()[: len(tensor)])


@dataclass(frozen=True, kw_only=True)
class EdenCoder:
    """One worker's coder for a model with tensors of these ``shapes``. It has no state."""

    shapes: tuple[Shape, ...]
    bits: int
    seed: int = 0
    worker: int = 0
    masked: frozenset[int] = frozenset()
    """the numbers of the tensors whose single zeros stay zeros. That costs a bit for each weight"""
    is_gradient: bool = True
    """False for other updates. They have no notes. Their vectors get neither masks nor a scale for each number,
    because long ones may be flattened parts of matrices"""

    def seed_of(self, step: int) -> int:
        """Return the seed of all of this worker's messages in a step."""
        return seeds.entropy(self.seed, "eden", self.worker, step)

    def parts(self, numbers: Sequence[int], strides: Sequence[Shape | None] = ()) -> list[CodedPart]:
        """Divide a vector that has the tensors with these numbers. The last part has a note for each tensor.

        ``strides``: of each tensor in the vector, if some are not contiguous.
        """
        return _parts(self.shapes, self.bits, self.masked, self.is_gradient, tuple(numbers), tuple(strides))

    @property
    def _whole(self) -> list[CodedPart]:
        return self.parts([number for number, shape in enumerate(self.shapes) if prod(shape)])

    @property
    def payload_bytes(self) -> int:
        """The bytes for the whole model in any buckets. Like other headers, the seeds do not count."""
        return sum(part.message_bytes - SEED_BYTES for part in self._whole)

    def encode(self, vector: Tensor, step: int) -> Tensor:
        """Return the messages for a vector of the whole model, as one tensor."""
        parts, notes = self._whole, vector.new_zeros(len(self.shapes))
        lengths = [part.message_bytes for part in parts]
        message = vector.new_empty(sum(lengths), dtype=torch.uint8)
        if not vector.is_meta:
            for part, section in zip(parts, message.split_with_sizes(lengths), strict=True):
                part.encode(vector.detach(), notes, self.seed_of(step), section)
        return message

    def mean_of(self, messages: Sequence[Tensor]) -> Tensor:
        """Return the mean of the vectors that `encode` has got at some workers, float32."""
        parts, mean = self._whole, messages[0].new_empty(sum(map(prod, self.shapes)), dtype=torch.float32)
        if mean.is_meta:
            return mean
        lengths, notes = [part.message_bytes for part in parts], mean.new_empty(len(self.shapes))
        for message in messages:
            if message.shape != (sum(lengths),):  # it comes from another machine
                raise RuntimeError(f"eden expected {sum(lengths)} bytes, not {list(message.shape)}")
        for part, sections in zip(parts, torch.stack(list(messages)).split_with_sizes(lengths, dim=1), strict=True):
            part.decode_mean(sections, mean, notes)
        return mean


def bytes_by_bits(shapes: Iterable[Sequence[int]], uncoded: int = 0) -> dict[int, int]:
    """Return the `EdenCoder.payload_bytes` of a model for each number of bits, plus some bytes."""
    model = tuple(map(tuple, shapes))
    return {bits: EdenCoder(shapes=model, bits=bits).payload_bytes + uncoded for bits in eden_codes.LEVELS}


class _Piece(NamedTuple):
    """A tensor, or some rows of a large one."""

    tensor: CodedTensor
    is_exact: bool
    is_masked: bool


@lru_cache(maxsize=1024)
def _parts(
    shapes: tuple[Shape, ...],
    bits: int,
    masked: frozenset[int],
    is_gradient: bool,
    numbers: tuple[int, ...],
    strides: tuple[Shape | None, ...],
) -> list[CodedPart]:
    exact, places = _exact_tensors(shapes), list(accumulate(map(prod, shapes), initial=0))
    scales_vectors = sum(prod(shape) for shape in shapes if len(shape) < 2) <= MOST_IN_VECTORS * places[-1]
    groups: list[list[_Piece]] = []
    start = 0
    for number, order in zip(numbers, strides or [None] * len(numbers), strict=True):
        tensor, is_masked = CodedTensor(shapes[number] or (1,), start, places[number], order), number in masked
        start += prod(tensor.shape)
        if is_gradient and len(tensor.shape) == 1 and scales_vectors:
            tensor = tensor._replace(shape=(*tensor.shape, 1), strides=None)
        is_masked |= is_gradient and len(tensor.shape) == 1
        for rows in _cut_between_rows(tensor):
            if not groups or rows.start + prod(rows.shape) - groups[-1][0].tensor.start > chunks.GPU_CHUNK:
                groups.append([])
            groups[-1].append(_Piece(rows, number in exact, is_masked and number not in exact))
    notes = len(numbers) if is_gradient else 0
    return [CodedPart(group, group[0].tensor.start, bits, notes if group is groups[-1] else 0) for group in groups]


@lru_cache(maxsize=64)
def _exact_tensors(shapes: tuple[Shape, ...]) -> set[int]:
    """Choose among the vectors, and then the small or narrow matrices. The cheapest come first, whatever the bits."""
    candidates = [
        (len(shape) > 1, 4 * prod(shape) - eden_codes.code_bytes(shape, bits=2), number)
        for number, shape in enumerate(shapes)
        if prod(shape) and (prod(shape) < SMALL or min(shape[0], prod(shape[1:])) < NARROW)
    ]
    room, exact = max(LEAST_EXACT_BYTES, EXACT_BITS / 8 * sum(map(prod, shapes))), set()
    for _, added_bytes, number in sorted(candidates):
        if added_bytes <= room:
            room -= max(0, added_bytes)
            exact.add(number)
    return exact


def _cut_between_rows(tensor: CodedTensor) -> Iterator[CodedTensor]:
    """Limit the memory that coding needs. A transposed tensor stays whole, because its rows are interleaved."""
    rows, width = tensor.shape[0], prod(tensor.shape[1:])
    most = rows if tensor.strides and tensor.strides[0] != width else max(1, chunks.GPU_CHUNK // width)
    for first in range(0, rows, most):
        shape = min(most, rows - first), *tensor.shape[1:]
        yield CodedTensor(shape, tensor.start + first * width, tensor.place + first * width, tensor.strides)
