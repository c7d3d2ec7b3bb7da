"""Collective operations in shared memory. All ranks get the same bits, because sums are in the order of the ranks.

An operation takes one or more rounds. In a round, each rank writes a piece into its own box, waits until all have, and
reads their boxes. A rank uses two boxes in turn. So it overwrites a box only after the next round, which no rank has
entered before it had finished reading.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from enum import IntEnum
from functools import partial
from math import inf
from typing import Self
from weakref import WeakKeyDictionary
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.shared.segment import Segment, SegmentSize
from manyhands.utils.errors import RunError
from manyhands.utils.processes.threads import in_background

LARGEST_BOX, SMALLEST_BOX = 2**20, 2**14
"""bytes. Larger pieces would not stay in the cache, and with smaller ones Gloo is as good"""
LABEL = 128
"""bytes before each box, which say what operation its rank is in. No two ranks write to one line of the cache"""
WHOLE_SUMS = 2**15
"""bytes up to which each of many ranks adds up all numbers. Above, each adds up a slice, which needs another round"""
PATIENCE = 0.05
"""seconds for which `SharedGroup.start` waits for the other ranks"""


class CollectiveKind(IntEnum):
    BARRIER = 0
    ALL_REDUCE = 1
    BROADCAST = 2
    ALL_GATHER = 3
    ALL_TO_ALL = 4


_by_group = WeakKeyDictionary[dist.ProcessGroup, "SharedGroup"]()


def shared_group(group: dist.ProcessGroup | None) -> "SharedGroup | None":
    """What stands in for a group of Gloo, if its ranks share memory."""
    return None if group is None else _by_group.get(group)


class SharedGroup:
    """The ranks must call the same operations in the same order, with contiguous vectors on the processor."""

    def __init__(self, segment: Segment) -> None:
        self.segment, self.place, self.size = segment, segment.place, len(segment.ranks)
        self._slots = segment.memory.view(2, self.size, -1)
        self._labels = segment.memory.numpy().data.cast("q")
        self._label_step = self._slots.shape[2] // 8
        self._boxes: dict[torch.dtype, list[list[Tensor]]] = {}
        self._box_bytes = self._slots.shape[2] - LABEL
        self._turn = 0
        self._missing: list[int] = []
        """the places of the ranks that have not entered this round yet"""
        self._behind: Future[None] | None = None
        """the last operation that another thread has to do"""

    @classmethod
    def attach(cls, group: dist.ProcessGroup, *, is_wanted: bool) -> Self | None:
        """Let `shared_group` return one for a group of Gloo, if possible. All its ranks must call this together."""
        if not (segment := Segment.share(group, partial(_size, group.size()), kinds=1, is_wanted=is_wanted)):
            return None
        shared = _by_group[group] = cls(segment)
        return shared

    @staticmethod
    def detach(group: dist.ProcessGroup) -> None:
        if shared := _by_group.pop(group, None):
            shared.segment.close()

    # ---- operations

    def add_up(self, vector: Tensor, divisor: int = 1) -> None:
        """Replace a vector by its sum over all ranks, divided by a number."""
        self._catch_up()
        self._add_up(vector, divisor)

    def broadcast(self, vector: Tensor, source: int) -> None:
        """Give a vector the values that it has at the place ``source``."""
        self._catch_up()
        self._broadcast(vector, source)

    def all_gather(self, vectors: Sequence[Tensor]) -> None:
        """Fill a vector for each other rank with the one that this rank has at its own place. Lengths may differ."""
        self._catch_up()
        own = vectors[self.place]
        label, room = _label(CollectiveKind.ALL_GATHER, sum(map(len, vectors)), own), self._box_bytes // own.itemsize
        for start in range(0, max(map(len, vectors)), room):
            boxes, pieces = self._next_boxes(own.dtype), [vector[start : start + room] for vector in vectors]
            boxes[self.place][: len(pieces[self.place])].copy_(pieces[self.place])
            self._meet(label)
            for place in self.segment.others:
                pieces[place].copy_(boxes[place][: len(pieces[place])])

    def all_to_all(self, parts: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        """Give each other rank its part, and fill ``received`` at its place. All ranks have parts of the same sizes."""
        for place, pieces in self._scatter(parts):
            for other in self.segment.others:
                received[other][place].copy_(pieces[other])

    def reduce_scatter(self, parts: Sequence[Tensor], mean: Tensor) -> None:
        """Like `all_to_all`, but fill one vector with the mean. As in a ring, the next rank's term comes first."""
        first = self.place + 1
        for place, pieces in self._scatter(parts):
            _divide(_sum([*pieces[first:], *pieces[:first]], out=mean[place]), self.size)

    def _scatter(self, parts: Sequence[Tensor]) -> Iterator[tuple[slice, list[Tensor]]]:
        """Yield, for each round, a place in this rank's part, and what each rank has there."""
        self._catch_up()
        own = parts[self.place]
        label = _label(CollectiveKind.ALL_TO_ALL, sum(map(len, parts)), own)
        room = self._box_bytes // own.itemsize // (self.size - 1)
        for start in range(0, max(map(len, parts)), room):
            boxes, place = self._next_boxes(own.dtype), slice(start, start + room)
            for row, other in enumerate(self.segment.others):
                piece = parts[other][place]
                boxes[self.place].narrow(0, row * room, len(piece)).copy_(piece)
            self._meet(label)
            pieces = [own[place]] * self.size
            for other in self.segment.others:
                row = self.place - 1 if other < self.place else self.place
                pieces[other] = boxes[other].narrow(0, row * room, len(pieces[self.place]))
            yield place, pieces

    def start_sum(self, vector: Tensor, timeout: float = inf) -> Future[None] | None:
        """`add_up` for a caller that must not wait; see `_start`."""
        return self._start(partial(self._add_up, vector, 1), timeout)

    def start_broadcast(self, vector: Tensor, source: int, timeout: float = inf) -> Future[None] | None:
        """`broadcast` for such a caller."""
        return self._start(partial(self._broadcast, vector, source), timeout)

    def _start(self, operation: Callable[[], None], timeout: float) -> Future[None] | None:
        """Do an operation now if the other ranks come soon. Otherwise return the future of a thread that does it.

        A rank may be in another collective operation, which it cannot leave before this one has joined it. The future
        fails if a rank has not come after ``timeout`` seconds.
        """
        before = self._behind if self._behind and not self._behind.done() else None
        if not before:
            self._catch_up()
            self._enter(_BARRIER)
            if self._await_others(_BARRIER, PATIENCE):
                operation()
                return None

        @torch.inference_mode(torch.is_inference_mode_enabled())  # each thread has its own mode
        def finish() -> None:
            if before:
                before.result()
                self._enter(_BARRIER)
            if not self._await_others(_BARRIER, timeout):
                late = self.segment.ranks[self._missing[-1]]
                raise dist.DistNetworkError(f"Timed out after waiting {timeout:g} s for rank {late}")
            operation()

        self._behind = in_background(finish)
        return self._behind

    def _catch_up(self) -> None:
        if self._behind:
            self._behind.result()
            self._behind = None

    def _add_up(self, vector: Tensor, divisor: int) -> None:
        label, room = _label(CollectiveKind.ALL_REDUCE, len(vector), vector), self._box_bytes // vector.itemsize
        for piece in (vector,) if len(vector) <= room else torch.split(vector, room):
            boxes = [box[: len(piece)] for box in self._next_boxes(piece.dtype)]
            boxes[self.place].copy_(piece)
            self._meet(label)
            if self.size == 2:  # a + b has the bits of b + a
                _divide(piece.add_(boxes[1 - self.place]), divisor)
            elif piece.nbytes <= WHOLE_SUMS:
                _divide(_sum(boxes, out=piece), divisor)
            else:
                self._add_up_slices(piece, boxes, divisor, label)

    def _add_up_slices(self, piece: Tensor, boxes: Sequence[Tensor], divisor: int, label: int) -> None:
        """Each rank adds up one slice of the boxes, and then all read these sums."""
        slices = piece.tensor_split(self.size)
        own = slice(start := sum(map(len, slices[: self.place])), start + len(slices[self.place]))
        sums = [box[: len(part)] for box, part in zip(self._next_boxes(piece.dtype), slices, strict=True)]
        _divide(_sum([box[own] for box in boxes], out=sums[self.place]), divisor)
        self._meet(label)
        torch.cat(sums, out=piece)

    def _broadcast(self, vector: Tensor, source: int) -> None:
        label = _label(CollectiveKind.BROADCAST, len(vector), vector)
        for piece in torch.split(vector, self._box_bytes // vector.itemsize):
            box = self._next_boxes(piece.dtype)[source][: len(piece)]
            if self.place == source:
                box.copy_(piece)
            self._meet(label)
            if self.place != source:
                piece.copy_(box)

    # ---- rounds

    def _next_boxes(self, dtype: torch.dtype) -> list[Tensor]:
        """The box of each rank in the coming round."""
        if dtype not in self._boxes:
            with torch.inference_mode(False):  # or they could be written only in that mode
                self._boxes[dtype] = [[slot[LABEL:].view(dtype) for slot in turn] for turn in self._slots]
        return self._boxes[dtype][1 - self._turn]

    def _meet(self, label: int) -> None:
        self._enter(label)
        self._await_others(label)

    def _enter(self, label: int) -> None:
        self._turn = 1 - self._turn
        self._labels[(self._turn * self.size + self.place) * self._label_step] = label
        self._missing = self.segment.others.copy()
        for place in self._missing:
            self.segment.outgoing[0][place].release()

    def _await_others(self, label: int, patience: float = inf) -> bool:
        """Wait until all ranks have entered the round. Raises RunError if one is in another operation."""
        while self._missing:
            place = self._missing[-1]
            if not self.segment.wait(self.segment.incoming[0][place], [place], patience):
                return False
            self._missing.pop()
            if (theirs := self._labels[(self._turn * self.size + place) * self._label_step]) != label:
                own, other = self.segment.ranks[self.place], self.segment.ranks[place]
                raise RunError(
                    f"node {own} is in {_describe(label)}, but node {other} is in {_describe(theirs)}: all must call "
                    "the same collective operations in the same order, with the same sizes and types"
                )
        return True


def _size(ranks: int, room: int) -> SegmentSize | None:
    box = min(LARGEST_BOX, (room // (2 * ranks) - LABEL) // SMALLEST_BOX * SMALLEST_BOX)
    total = 2 * ranks * (LABEL + box)
    return SegmentSize(total, reserved=total) if box >= SMALLEST_BOX else None


def _sum(terms: Sequence[Tensor], out: Tensor) -> Tensor:
    torch.add(terms[0], terms[1], out=out)
    for term in terms[2:]:
        out.add_(term)
    return out


def _divide(vector: Tensor, divisor: int) -> None:
    if divisor & (divisor - 1):
        vector.div_(divisor)
    elif divisor > 1:
        vector.mul_(1 / divisor)  # the same bits for a power of two, in half the time


_TYPES = {dtype: crc32(str(dtype).encode()) % 2**16 for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


def _label(operation: CollectiveKind, numbers: int, like: Tensor) -> int:
    return numbers << 20 | _TYPES[like.dtype] << 4 | operation


_BARRIER = int(CollectiveKind.BARRIER)


def _describe(label: int) -> str:
    if label == _BARRIER:
        return "an exchange of DistributedDataParallel"
    dtype = next(dtype for dtype, code in _TYPES.items() if code == (label >> 4) % 2**16)
    name = CollectiveKind(label % 16).name.lower().replace("_", "-")
    return f"the {name} of {label >> 20:,} numbers of {str(dtype).removeprefix('torch.')}"
