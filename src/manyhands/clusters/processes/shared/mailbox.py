"""Messages in shared memory. The sender copies one into its own arena and goes on; the receiver copies it out."""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Self

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.shared.segment import Segment, SegmentSize

SENT, READ = 0, 1
"""the kinds of semaphores"""
SLOTS, SLOT = 32, 512
"""messages to one rank that can be on their way at once, and the bytes for the header and the place of each"""
LARGEST_ARENA = 2**26
"""bytes. A rank takes this memory from the system only when its messages need it"""
ALIGNMENT = 128
ELSEWHERE = -1
"""the place of a content that is not in the arena"""


class Mailbox:
    """One rank's end. Messages between two ranks keep their order. Only one thread at a time may use it."""

    def __init__(self, segment: Segment) -> None:
        self.segment, self._rank, ranks = segment, segment.place, len(segment.ranks)
        self._slots_end = _bytes_of_slots(ranks)
        self._slots = segment.memory[: self._slots_end].numpy().reshape(ranks, ranks, SLOTS, SLOT)
        """by sender and receiver"""
        self._places = self._slots.view("int64")[..., -1]
        self._arenas = segment.memory[self._slots_end :].view(ranks, (len(segment.memory) - self._slots_end) // ranks)
        self._reserved = 0
        """the bytes at the start of this rank's arena that have their memory"""
        self._unread = [deque[range]() for _ in range(ranks)]
        """by receiver: where the contents of the messages are that it may not have read yet"""
        self._sent, self._taken, self._finished = [0] * ranks, [0] * ranks, [0] * ranks
        self._last_source = self._rank

    @classmethod
    def share(cls, group: dist.ProcessGroup, *, is_wanted: bool) -> Self | None:
        """Return one at all ranks of the job, or None at all. They must call this together, with a group of Gloo."""
        segment = Segment.share(group, partial(_size, group.size()), kinds=2, is_wanted=is_wanted)
        return cls(segment) if segment else None

    def post(self, to: int, header: bytes, content: Sequence[Tensor] | None) -> bool:
        """Send a header, and the ``content`` if there is room for it: vectors of uint8. Return whether there was.

        This waits only while the receiver has `SLOTS` unread messages from this rank.
        """
        if len(self._unread[to]) == SLOTS:
            self.segment.wait(self.segment.incoming[READ][to], [to])
            self._unread[to].popleft()
        place = None if content is None else self._find_room(sum(map(len, content)))
        if content and place:
            torch.cat(list(content), out=self._arenas[self._rank, place.start : place.stop])
        slot = self._rank, to, self._sent[to] % SLOTS
        self._slots[slot].data[: len(header)] = header
        self._places[slot] = ELSEWHERE if place is None else place.start
        self._sent[to] += 1
        self._unread[to].append(place or range(0))
        self.segment.outgoing[SENT][to].release()
        self.segment.bells[to].release()
        return place is not None

    def take(self, source: int | None) -> tuple[int, bytes, Tensor | None]:
        """Wait for the next message from a rank, or from any. Return its sender, its header, and its content if any.

        The header and the content are longer than what was sent. The content stays until `finish`.
        """
        segment = self.segment
        if source is not None:
            segment.wait(segment.incoming[SENT][source], [source])
        segment.wait(segment.bells[self._rank], segment.others)  # an earlier call may have used this sender's ring
        if source is None:  # each message rings the bell once, so one is there. No sender is preferred twice in a row
            in_turn = sorted(segment.others, key=lambda rank: rank <= self._last_source)
            source = self._last_source = next(rank for rank in in_turn if segment.incoming[SENT][rank].acquire(False))
        slot = source, self._rank, self._taken[source] % SLOTS
        self._taken[source] += 1
        start = int(self._places[slot])
        return source, self._slots[slot].tobytes(), None if start == ELSEWHERE else self._arenas[source, start:]

    def finish(self, source: int) -> None:
        """Let a rank use the memory of the messages again that this one has taken from it."""
        while self._finished[source] < self._taken[source]:
            self._finished[source] += 1
            self.segment.outgoing[READ][source].release()

    def _find_room(self, size: int) -> range | None:
        """The first gap of this size in the arena, so that the same pages are used again and again."""
        for to, unread in enumerate(self._unread):
            while unread and self.segment.incoming[READ][to].acquire(False):
                unread.popleft()
        start, arena = 0, self._arenas.shape[1]
        for used in sorted((used for unread in self._unread for used in unread if used), key=lambda used: used.start):
            if start + size <= used.start:
                break
            start = used.stop + -used.stop % ALIGNMENT
        if (end := start + size) > arena:
            return None
        if end > self._reserved:
            if not self.segment.reserve(self._slots_end + self._rank * arena + self._reserved, end - self._reserved):
                return None
            self._reserved = end
        return range(start, end)


def _bytes_of_slots(ranks: int) -> int:
    return ranks * ranks * SLOTS * SLOT


def _size(ranks: int, room: int) -> SegmentSize | None:
    slots = _bytes_of_slots(ranks)
    arena = min(LARGEST_ARENA, (room - slots) // ranks // ALIGNMENT * ALIGNMENT)
    return SegmentSize(slots + ranks * arena, reserved=slots) if arena > 0 else None
