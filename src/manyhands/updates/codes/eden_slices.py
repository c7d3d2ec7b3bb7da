"""``eden`` with ``reduce=slices``: each worker averages a slice of the tensors, and sends that mean back, coded again.

A slice consists of *tiles*: blocks of tensors, each with its own scales. Tiles are nearly square, because thin ones
would need more bytes for their scales. They follow from the model's shapes and the number of workers alone, and so do
their owners. So neither the result nor a worker's traffic depends on DDP's buckets.
"""

import heapq
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, chain
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.updates import chunks
from manyhands.updates.codes.eden_codes import SEED_BYTES
from manyhands.updates.codes.eden_layout import CodedTensor, tile_size
from manyhands.updates.codes.eden_parts import CodedPart, CodedPiece, section_bytes

Shape = tuple[int, ...]
EXACT_COST = 15
"""the bytes of an exact number, against those of one with two bits"""


class Tile(NamedTuple):
    """A block of a tensor, and the worker that averages it."""

    piece: CodedPiece
    corner: Shape
    """its first index in each dimension of the tensor"""
    owner: int

    def within(self, start: int, strides: Shape) -> "Tile":
        """Return this tile for a vector that has its tensor from ``start`` on."""
        start += sum(index * stride for index, stride in zip(self.corner, strides, strict=True))
        tensor = self.piece.tensor._replace(start=start, strides=strides)
        return self._replace(piece=self.piece._replace(tensor=tensor))


def tiles_of(model: Sequence[CodedPiece], workers: int) -> list[list[Tile]]:
    """Return the tiles of each tensor. Each goes to the worker with the least so far, so any bucket is spread out."""
    least = tile_size(sum(piece.size for piece in model), workers)
    loads = [(0, worker) for worker in range(workers)]
    tiles: list[list[Tile]] = []
    for piece in model:
        cost, place = EXACT_COST if piece.is_exact else 1, piece.tensor.place
        count = min(max(cost * piece.size // least, 1), workers) * -(-piece.size // chunks.GPU_CHUNK)
        tiles.append([])
        for corner, shape in _cut((0,) * len(piece.tensor.shape), piece.tensor.shape, count) if count else ():
            load, owner = loads[0]
            heapq.heapreplace(loads, (load + cost * prod(shape), owner))
            tiles[-1].append(Tile(piece._replace(tensor=CodedTensor(shape, 0, place)), corner, owner))
            place += prod(shape)
    return tiles


def _cut(corner: Shape, shape: Shape, count: int) -> Iterator[tuple[Shape, Shape]]:
    """Yield the corners and shapes of at most so many blocks of about equal size."""
    if count == 1 or prod(shape) == 1:
        yield corner, shape
        return
    dimension = 0
    if shape[0] < prod(shape[1:]):
        dimension = shape.index(max(shape[1:]), 1)

    def changed(numbers: Shape, number: int) -> Shape:
        return *numbers[:dimension], number, *numbers[dimension + 1 :]

    first_count, length = count // 2, shape[dimension]
    first = max(1, length * first_count // count)
    yield from _cut(corner, changed(shape, first), first_count)
    yield from _cut(changed(corner, corner[dimension] + first), changed(shape, length - first), count - first_count)


class _Trip:
    """The messages for the slices of some workers, with so many bits.

    One call codes all slices, in a vector that has them one after another. A slice's message is its share of each
    section of that code.
    """

    def __init__(self, slices: Sequence[Sequence[CodedPiece]], bits: int) -> None:
        self._slices, self._bits = slices, bits
        shares = [section_bytes(pieces, bits) for pieces in slices]
        self._shares, self.payloads = list(filter(any, shares)), list(map(sum, shares))
        self.lengths = tuple(size and SEED_BYTES + size for size in self.payloads)
        """of each slice's message"""
        self._parts: dict[int, CodedPart] = {}

    def part_of(self, owner: int) -> CodedPart:
        """Return what codes one slice alone."""
        if owner not in self._parts:
            self._parts[owner] = CodedPart(_one_after_another(self._slices[owner]), self._bits)
        return self._parts[owner]

    @cached_property
    def _whole(self) -> CodedPart:
        return CodedPart(_one_after_another(list(chain(*self._slices))), self._bits)

    def encode(self, numbers: Tensor, seed: int, messages: Tensor) -> None:
        """Write the messages of all slices, one after another."""
        code = messages.new_empty(self._whole.message_bytes)
        self._whole.encode(numbers, numbers, seed, code)
        head, *shares = code.split_with_sizes([SEED_BYTES, *chain(*zip(*self._shares, strict=True))])
        count = len(self._shares)
        torch.cat([share for index in range(count) for share in (head, *shares[index::count])], out=messages)

    def decode_mean(self, messages: Tensor, numbers: Tensor) -> None:
        """Write the mean of some rows, each from a call of `encode`."""
        shares = messages.split_with_sizes([size for sizes in self._shares for size in (SEED_BYTES, *sizes)], dim=1)
        count = 1 + len(self._shares[0])
        sections = [share for section in range(1, count) for share in shares[section::count]]
        self._whole.decode_mean(torch.cat([shares[0], *sections], dim=1), numbers, numbers)

    def decode(self, messages: Tensor, numbers: Tensor) -> None:
        """Write the numbers in the messages of all slices, each of which may have a seed of its own."""
        start = 0
        for owner, message in enumerate(messages[None].split_with_sizes(self.lengths, dim=1)):
            if self.lengths[owner]:
                part = self.part_of(owner)
                part.decode_mean(message, numbers[start:], numbers)
                start += part.span.stop


class SlicedPart:
    """Tiles of a vector that travel together, in two trips.

    ``notes``: for each of the caller's notes that travels too, its index and the worker that averages it.
    """

    def __init__(
        self, tiles: Sequence[Tile], notes: Sequence[tuple[int, int]], workers: int, bits: int, bits_back: int
    ) -> None:
        by_owner: list[list[tuple[CodedPiece, bool]]] = [[] for _ in range(workers)]
        for tile in tiles:
            by_owner[tile.owner].append((tile.piece, False))
        for index, owner in notes:
            note = CodedPiece(CodedTensor((1,), index, 0, (1,)), is_exact=True, is_masked=False)
            by_owner[owner].append((note, True))
        self._sources = [(piece.tensor, is_note) for piece, is_note in chain(*by_owner)]
        self._sizes = [piece.size for piece, _ in chain(*by_owner)]
        slices = [[piece for piece, _ in owned] for owned in by_owner]
        self._there, self._back = _Trip(slices, bits), _Trip(slices, bits_back)
        self.bytes_there = self._there.lengths
        """of the message that each worker gets from every one; 0 if it has no tiles"""
        self.bytes_back = self._back.lengths
        """of the message that each worker sends back to all"""
        self.payloads = self._there.payloads, self._back.payloads
        """the same two without their seeds"""
        self.message_bytes, self.payload_bytes = sum(self.bytes_there), sum(map(sum, self.payloads))

    def encode(self, vector: Tensor, notes: Tensor, seed: int, messages: Tensor) -> None:
        """Write the messages for all workers, one after another. See `CodedPart.encode`."""
        numbers = self._empty(vector)
        torch._foreach_copy_(self._tiles_in_order(numbers), self._tiles_in(vector, notes))
        self._there.encode(numbers, seed, messages)

    def average(self, owner: int, messages: Tensor, seed: int, answer: Tensor) -> None:
        """Write the mean of the messages to a worker, uint8 [workers, bytes], to its message for the way back."""
        if self.bytes_there[owner]:
            there, back = self._there.part_of(owner), self._back.part_of(owner)
            mean = messages.new_empty(there.span.stop, dtype=torch.float32)
            there.decode_mean(messages, mean, mean)
            back.encode(mean, mean, seed, answer)

    def average_all(self, messages: Tensor, seed: int) -> Tensor:
        """Return the answers of all workers at once, given a row from each worker's `encode`."""
        mean, answers = self._empty(messages), messages.new_empty(sum(self.bytes_back))
        self._there.decode_mean(messages, mean)
        self._back.encode(mean, seed, answers)
        return answers

    def decode(self, answers: Tensor, vector: Tensor, notes: Tensor) -> None:
        """Write the means in the answers of all workers, which follow each other, to the vector and the notes."""
        self._decode(self._back, answers, vector, notes)

    def decode_sent(self, messages: Tensor, vector: Tensor, notes: Tensor) -> None:
        """Write what the owners find in the messages of one worker."""
        self._decode(self._there, messages, vector, notes)

    def _decode(self, trip: _Trip, messages: Tensor, vector: Tensor, notes: Tensor) -> None:
        trip.decode(messages, numbers := self._empty(vector))
        torch._foreach_copy_(self._tiles_in(vector, notes), self._tiles_in_order(numbers))

    def _empty(self, like: Tensor) -> Tensor:
        return like.new_empty(sum(self._sizes), dtype=torch.float32)

    def _tiles_in(self, vector: Tensor, notes: Tensor) -> list[Tensor]:
        """Return views of the caller's tensors."""
        views = []
        for (shape, start, _, strides), is_note in self._sources:
            source = notes if is_note else vector
            views.append(source.as_strided(shape, strides or (), source.storage_offset() + start))
        return views

    def _tiles_in_order(self, numbers: Tensor) -> list[Tensor]:
        """Return views of a vector in which the tiles are contiguous, and ordered by their owners."""
        tiles = zip(numbers.split_with_sizes(self._sizes), self._sources, strict=True)
        return [tile.view(tensor.shape) for tile, (tensor, _) in tiles]


def _one_after_another(pieces: Sequence[CodedPiece]) -> list[CodedPiece]:
    starts = accumulate((piece.size for piece in pieces), initial=0)
    return [
        piece._replace(tensor=piece.tensor._replace(start=start, strides=None))
        for piece, start in zip(pieces, starts, strict=False)
    ]
