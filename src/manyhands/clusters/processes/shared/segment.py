"""Memory that the ranks of a group share, with semaphores between each two of them."""

import os
import secrets
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import product
from math import inf
from typing import NamedTuple, Self

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.clusters.processes.heartbeat import waiting
from manyhands.utils.machine import shared_memory as system
from manyhands.utils.machine.cores import machine_cores
from manyhands.utils.machine.shared_memory import Semaphore

SPIN = 0.002
"""seconds for which a rank tries a semaphore before it sleeps. Waking up takes longer than a small exchange"""
SHARE_OF_FREE = 16
"""a segment takes at most one in so many bytes of the free shared memory, which the workers of a DataLoader need too"""


class SegmentSize(NamedTuple):
    total: int
    """bytes"""
    reserved: int
    """the bytes at its start that need no call of `Segment.reserve`"""


class Segment:
    """One rank's view of it. A rank's ``place`` is its number in the group, whose ``ranks`` are those of the job.

    ``incoming[kind][place]`` is a semaphore that only this rank acquires, and ``outgoing[kind][place]`` is its twin at
    that rank. ``bells[place]`` is one that only that rank acquires, and that any rank may release.
    """

    def __init__(self, group: dist.ProcessGroup, token: int, kinds: int) -> None:
        self.place, self.ranks = group.rank(), dist.get_process_group_ranks(group)
        self.others = [place for place in range(len(self.ranks)) if place != self.place]
        self.memory = torch.empty(0, dtype=torch.uint8, device="cpu")
        self.incoming: list[list[Semaphore]] = []
        self.outgoing: list[list[Semaphore]] = []
        self.bells: list[Semaphore] = []
        self._name, self._kinds, self._file = f"{system.PREFIX}{token:012x}", kinds, -1
        self._spin = SPIN if len(self.ranks) <= machine_cores() else 0.0
        self._is_broken = False

    @classmethod
    def share(
        cls, group: dist.ProcessGroup, size_for: Callable[[int], SegmentSize | None], *, kinds: int, is_wanted: bool
    ) -> Self | None:
        """Return a segment at all ranks of a group of Gloo, or None at all. All of them must call this together.

        ``size_for`` gets the bytes that may be used, and returns None if they are too few. ``kinds``: of semaphores.
        """
        may_share = is_wanted and not system.is_loopback_shaped()
        room = system.free_bytes() // SHARE_OF_FREE if may_share else 0
        where = int.from_bytes(blake2b(system.neighbourhood().encode(), digest_size=7).digest())
        room, lowest, negated_highest, token = _least(group, [room, where, -where, secrets.randbits(48)])
        if lowest != -negated_highest or not (size := size_for(room)):
            return None
        segment = cls(group, token, kinds)
        try:
            for step in (segment._create, segment._open):
                is_done = False
                with suppress(OSError, RuntimeError):  # such as a full disk, or a container's own /dev/shm
                    step(size)
                    is_done = True
                if not _least(group, [is_done])[0]:
                    return None
        finally:
            segment._unlink()
        return segment

    def _semaphore_name(self, kind: int, source: int, target: int) -> str:
        return f"{self._name}-{kind}-{source:x}-{target:x}"

    def _create(self, size: SegmentSize) -> None:
        if self.place == 0:
            system.remove_stale_names()
            self._keep_open(os.O_CREAT | os.O_EXCL)
            os.ftruncate(self._file, size.total)
            system.reserve(self._file, 0, size.reserved)
        self.incoming = [
            [system.create_semaphore(self._semaphore_name(kind, source, self.place)) for source in self._places]
            for kind in range(self._kinds)
        ]

    def _open(self, size: SegmentSize) -> None:
        if self.place != 0:
            self._keep_open(0)
        path = str(system.folder() / self._name)
        self.memory = torch.from_file(path, shared=True, size=size.total, dtype=torch.uint8, device="cpu")
        system.lock_byte(self._file, self.place)  # only now: torch has closed the file, which ends a process's locks
        self.outgoing = [
            [system.open_semaphore(self._semaphore_name(kind, self.place, target)) for target in self._places]
            for kind in range(self._kinds)
        ]
        self.bells = [system.open_semaphore(self._semaphore_name(0, place, place)) for place in self._places]

    def _keep_open(self, flags: int) -> None:
        self._file = os.open(system.folder() / self._name, os.O_RDWR | flags, 0o600)
        self._close_file = weakref.finalize(self, os.close, self._file)
        self._close_file.atexit = False  # a script's own handlers may still exchange

    def _unlink(self) -> None:
        """Remove all names, also those of the other ranks, which may have died."""
        with suppress(OSError):
            (system.folder() / self._name).unlink()
        for kind, source, target in product(range(self._kinds), self._places, self._places):
            system.unlink_semaphore(self._semaphore_name(kind, source, target))

    @property
    def _places(self) -> range:
        return range(len(self.ranks))

    def reserve(self, start: int, size: int) -> bool:
        """Return whether these bytes can be used. The machine may have no shared memory left."""
        with suppress(OSError):
            system.reserve(self._file, start, size)
            return True
        return False

    def wait(self, semaphore: Semaphore, sources: Sequence[int], patience: float = inf) -> bool:
        """Acquire a semaphore that the ranks at these places can release. Return False after ``patience`` seconds.

        If all of them have ended, this raises the error of a lost connection, as Gloo does.
        """
        if semaphore.acquire(False):
            return True
        start = time.perf_counter()
        while time.perf_counter() - start < self._spin:
            system.yield_core()
            if semaphore.acquire(False):
                return True
        while not semaphore.acquire(True, system.LONGEST_SLEEP):
            if self._is_broken or not any(system.is_byte_locked(self._file, place) for place in sources):
                if semaphore.acquire(False):  # its last act
                    break
                raise dist.DistNetworkError("Connection closed by peer")
            if time.perf_counter() - start > patience:
                return False
        return True

    def break_waits(self) -> None:
        """Let all waits of this rank raise an error. Any thread may call this."""
        self._is_broken = True

    def close(self) -> None:
        """Leave. The other ranks can still read what this one has written, but their waits for more will fail."""
        self._is_broken = True
        self._close_file()


def _least(group: dist.ProcessGroup, numbers: Sequence[int]) -> list[int]:
    """The minimum of each number over the ranks."""
    least: Tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    with waiting(group=group):
        dist.all_reduce(least, dist.ReduceOp.MIN, group)
    return least.tolist()
