"""Codes the gradients of a model with ``eden``, for the simulation, real processes and scripts alike.

Either each worker gathers the messages of all others, see `eden_parts`, or it averages a slice, see `eden_slices`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import accumulate
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from manyhands.updates import chunks
from manyhands.updates.codes import eden_codes
from manyhands.updates.codes.eden_layout import CodedTensor
from manyhands.updates.codes.eden_parts import CodedPart, CodedPiece
from manyhands.updates.codes.eden_slices import Shape, SlicedPart, Tile, tiles_of
from manyhands.updates.compression import AllCombine, AllToAll
from manyhands.utils import seeds

Part = CodedPart | SlicedPart
SMALL, NARROW = 256, 8
"""A matrix with fewer numbers, or with fewer rows or columns, may travel exactly, as a vector may."""
LEAST_EXACT_BYTES, EXACT_BITS = 2**13, 0.25
"""Exact tensors may add the larger of so many bytes, and so many bits for each weight of the model."""
MOST_IN_VECTORS = 0.25
"""the share of the weights up to which coded vectors get a scale for each number. Beyond it, they get masks"""


class Slicing(NamedTuple):
    """How workers that each average a slice return its mean."""

    workers: int
    bits_back: int


@dataclass(frozen=True, kw_only=True)
class EdenCoder:
    """One worker's coder for a model with tensors of these ``shapes``. It has no state."""

    shapes: tuple[Shape, ...]
    bits: int
    slicing: Slicing | None = None
    """None if each worker gathers the whole messages of all others"""
    seed: int = 0
    worker: int = 0
    masked: frozenset[int] = frozenset()
    """the numbers of the tensors whose single zeros stay zeros. That costs a bit for each weight"""
    is_gradient: bool = True
    """False for other updates. They have no notes. Their vectors get neither masks nor a scale for each number,
    because long ones may be flattened parts of matrices"""

    def seed_of(self, step: int) -> int:
        """Return the seed of all of this worker's messages in a step, except for the means of slices."""
        return seeds.entropy(self.seed, "eden", self.worker, step)

    def seed_of_means(self, step: int) -> int:
        """Return the seed for the way back. It does not depend on the worker, so one process can code all slices."""
        return seeds.entropy(self.seed, "eden", "means", step)

    def is_exact(self, number: int) -> bool:
        """Whether the tensor with this number travels without rounding."""
        return _pieces(self._model)[number].is_exact

    def parts(self, numbers: Sequence[int], strides: Sequence[Shape | None] = ()) -> Sequence[Part]:
        """Divide a vector that has the tensors with these numbers. The parts also carry a note for each tensor.

        ``strides``: of each tensor in the vector, if some are not contiguous.
        """
        order = tuple(strides) or (None,) * len(numbers)
        if self.slicing:
            return _sliced_parts(self._model, self.bits, self.slicing, tuple(numbers), order)
        return _gathered_parts(self._model, self.bits, tuple(numbers), order)

    @property
    def _model(self) -> "_Model":
        return _Model(self.shapes, self.masked, self.is_gradient)

    @property
    def whole(self) -> Sequence[Part]:
        """The parts of a vector of the whole model."""
        return self.parts([number for number, shape in enumerate(self.shapes) if prod(shape)])

    @property
    def payload_bytes(self) -> int:
        """The bytes for the whole model in any buckets: of a message to gather, or of all slices there and back."""
        return sum(part.payload_bytes for part in self.whole)

    # ---- the whole model, where one process has the messages of all workers

    def encode(self, vector: Tensor, step: int) -> Tensor:
        """Return the messages for a vector of the whole model, as one tensor."""
        return self._encode(self.whole, vector, step)

    def _encode(self, parts: Sequence[Part], vector: Tensor, step: int) -> Tensor:
        lengths, notes = [part.message_bytes for part in parts], vector.new_zeros(len(self.shapes))
        message = vector.new_empty(sum(lengths), dtype=torch.uint8)
        if not vector.is_meta:
            numbers = vector.detach().contiguous()
            for part, section in zip(parts, message.split_with_sizes(lengths), strict=True):
                part.encode(numbers, notes, self.seed_of(step), section)
        return message

    def mean_of(self, messages: Sequence[Tensor], step: int = 0) -> Tensor:
        """Return the mean of the vectors that `encode` has got at some workers, float32. Slices are rounded again."""
        parts, mean = self.whole, self._empty_mean(messages[0])
        if mean.is_meta:
            return mean
        lengths, notes = [part.message_bytes for part in parts], mean.new_empty(len(self.shapes))
        for message in messages:
            if message.shape != (sum(lengths),):  # it comes from another machine
                raise RuntimeError(f"eden expected {sum(lengths)} bytes, not {list(message.shape)}")
        for part, sections in zip(parts, torch.stack(list(messages)).split_with_sizes(lengths, dim=1), strict=True):
            if isinstance(part, CodedPart):
                part.decode_mean(sections, mean, notes)
            else:
                part.decode(part.average_all(sections, self.seed_of_means(step)), mean, notes)
        return mean

    def rounded(self, vector: Tensor, step: int) -> Tensor:
        """Return a vector as it reaches the owners of its slices."""
        result, notes = self._empty_mean(vector), vector.new_empty(len(self.shapes))
        for part in () if vector.is_meta else self.whole:
            assert isinstance(part, SlicedPart)
            part.decode_sent(self._encode([part], vector, step), result, notes)
        return result

    def _empty_mean(self, like: Tensor) -> Tensor:
        return like.new_empty(sum(map(prod, self.shapes)), dtype=torch.float32)

    # ---- the whole model, with a node's collective operations

    async def mean(self, vector: Tensor, step: int, all_to_all: AllToAll, all_combine: AllCombine) -> Tensor:
        """Return the mean of all workers' vectors, float32. Slices are padded to the longest one."""
        if not self.slicing:
            return await all_combine(self.encode(vector, step), self.mean_of)
        parts = [part for part in self.whole if isinstance(part, SlicedPart)]
        answers = []
        for part in parts:
            messages = self._encode([part], vector, step).split_with_sizes(part.bytes_there)
            received = torch.stack(list(await all_to_all(pad_sequence(list(messages), batch_first=True))))
            answers.append(received.new_zeros(max(part.bytes_back)))
            if not vector.is_meta:
                there, back = part.bytes_there[self.worker], part.bytes_back[self.worker]
                part.average(self.worker, received[:, :there], self.seed_of_means(step), answers[-1][:back])
        return await all_combine(torch.cat(answers), partial(self._decode_padded, parts))

    def _decode_padded(self, parts: Sequence[SlicedPart], answers: Sequence[Tensor]) -> Tensor:
        mean, start = self._empty_mean(answers[0]), 0
        for part in [] if mean.is_meta else parts:
            sections = [answer[start : start + size] for answer, size in zip(answers, part.bytes_back, strict=True)]
            part.decode(torch.cat(sections), mean, mean.new_empty(len(self.shapes)))
            start += max(part.bytes_back)
        return mean


def bytes_by_bits(shapes: Iterable[Sequence[int]], uncoded: int = 0) -> dict[int, int]:
    """Return the bytes of a model's message to gather for each number of bits, plus some bytes."""
    model = tuple(map(tuple, shapes))
    return {bits: EdenCoder(shapes=model, bits=bits).payload_bytes + uncoded for bits in eden_codes.LEVELS}


class _Model(NamedTuple):
    """What decides how each tensor travels; see `EdenCoder`."""

    shapes: tuple[Shape, ...]
    masked: frozenset[int]
    is_gradient: bool


@lru_cache(maxsize=64)
def _pieces(model: _Model) -> list[CodedPiece]:
    """Return each tensor as one piece."""
    shapes, pieces = model.shapes, []
    exact, places = _exact_tensors(shapes), list(accumulate(map(prod, shapes), initial=0))
    scales_vectors = sum(prod(shape) for shape in shapes if len(shape) < 2) <= MOST_IN_VECTORS * places[-1]
    for number, shape in enumerate(shapes):
        tensor = CodedTensor(shape or (1,), 0, places[number])
        if model.is_gradient and len(tensor.shape) == 1 and scales_vectors:
            tensor = tensor._replace(shape=(*tensor.shape, 1))
        is_masked = number in model.masked or (model.is_gradient and len(tensor.shape) == 1)
        pieces.append(CodedPiece(tensor, number in exact, is_masked and number not in exact))
    return pieces


@lru_cache(maxsize=64)
def _tiles(model: _Model, workers: int) -> list[list[Tile]]:
    return tiles_of(_pieces(model), workers)


@lru_cache(maxsize=1024)
def _gathered_parts(
    model: _Model, bits: int, numbers: tuple[int, ...], strides: tuple[Shape | None, ...]
) -> list[CodedPart]:
    pieces: list[CodedPiece] = []
    start = 0
    for number, order in zip(numbers, strides, strict=True):
        whole = _pieces(model)[number]
        tensor = whole.tensor._replace(start=start, strides=order)
        pieces += [whole._replace(tensor=rows) for rows in _cut_between_rows(tensor)]
        start += whole.size
    groups = _in_chunks(pieces, [piece.size for piece in pieces])
    notes = len(numbers) if model.is_gradient else 0
    return [CodedPart(group, bits, notes if group is groups[-1] else 0) for group in groups]


@lru_cache(maxsize=1024)
def _sliced_parts(
    model: _Model, bits: int, slicing: Slicing, numbers: tuple[int, ...], strides: tuple[Shape | None, ...]
) -> list[SlicedPart]:
    """A tensor's note goes to the owner of its last tile."""
    tiles: list[tuple[Tile, int | None]] = []
    start = 0
    for index, (number, order) in enumerate(zip(numbers, strides, strict=True)):
        whole, of_tensor = _pieces(model)[number], _tiles(model, slicing.workers)[number]
        contiguous = tuple(prod(whole.tensor.shape[later:]) for later in range(1, len(whole.tensor.shape) + 1))
        for tile in of_tensor:
            has_note = model.is_gradient and tile is of_tensor[-1]
            tiles.append((tile.within(start, order or contiguous), index if has_note else None))
        start += whole.size
    parts = []
    for group in _in_chunks(tiles, [tile.piece.size for tile, _ in tiles]):
        notes = [(index, tile.owner) for tile, index in group if index is not None]
        parts.append(SlicedPart([tile for tile, _ in group], notes, slicing.workers, bits, slicing.bits_back))
    return parts


def _in_chunks[T](pieces: Sequence[T], sizes: Sequence[int]) -> list[list[T]]:
    """Group consecutive pieces of these sizes, to limit the memory that coding needs."""
    groups: list[list[T]] = []
    held = 0
    for piece, size in zip(pieces, sizes, strict=True):
        if not groups or held + size > chunks.GPU_CHUNK:
            groups.append([])
            held = 0
        groups[-1].append(piece)
        held += size
    return groups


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
