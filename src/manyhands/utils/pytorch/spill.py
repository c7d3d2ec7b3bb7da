"""Keeps tensors in files when there is no room for them in memory.

Such a tensor is a shared mapping of a file without a name. It is an ordinary tensor: any code can read and change it,
and the system brings its pages into memory and writes them back. The files vanish with the process, however it ends.
"""

import mmap
import os
import sys
import tempfile
import weakref
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf, prod
from pathlib import Path
from threading import RLock

import numpy as np
import torch
from torch import Tensor

from manyhands.utils.errors import RunError
from manyhands.utils.machine.machine_memory import used_memory

LEAST = 2**16
"""bytes from which a tensor counts, and can go to a file"""
FEW = 2**28
"""bytes in memory below which it is not worth asking the system how large the process is"""
BUSY = 2**25
"""bytes of files that may stay in memory after they were used"""


class Spill:
    """Decides where tensors that wait are kept. The default leaves them all in memory.

    room: the bytes that may stay in memory; the others go to files in ``folder``.
    preferred: beyond these bytes, tensors go to files although there is room, until those have ``spare_disk`` bytes.
    ceiling: they also do if the whole process has these bytes, because freed memory leaves holes between them.
    short: whether the vectors of all nodes may exceed the room. Then the run avoids copies, even if that takes time.
    """

    problem = (
        "cannot keep the state of idle workers in {folder} ({reason}): free some space there, or raise --memory; "
        "then repeat the command"
    )
    returns_space = False
    """whether a freed tensor gives its space back to the system, instead of leaving it for the next one"""

    def __init__(
        self,
        folder: Path | None = None,
        *,
        room: float = inf,
        preferred: float = inf,
        spare_disk: float = 0.0,
        ceiling: float = inf,
        short: bool = False,
    ) -> None:
        self._folder, self._room, self._ceiling = folder, room, ceiling
        self.short = short
        self._preferred, self._spare_disk = min(room, preferred), spare_disk
        self.in_memory = self.in_files = self.most_in_files = 0
        """bytes"""
        self._held: set[int] = set()
        """the ids of the storages"""
        self._slots: defaultdict[int, list[_Slot]] = defaultdict(list)
        """the free ones, by their size"""
        self._made: defaultdict[int, int] = defaultdict(int)
        """how many slots there are of each size"""
        self._lock = RLock()

    def hold(self, tensor: Tensor, *, rarely_used: bool = False) -> Tensor:
        """The tensor itself, or its copy in a file, to be used in its place. Raises RunError if the disk is full.

        One that is ``rarely_used`` goes to the spare disk at once.
        """
        if self._folder is None or not _is_worth_it(tensor):
            return tensor
        size = tensor.nbytes
        with self._lock:
            if id(tensor.untyped_storage()) in self._held:
                return tensor
            preferred = 0 if rarely_used else self._preferred
            limit = preferred if self.in_files + size <= self._spare_disk else self._room
            stays = self.in_memory + size <= limit and (self.in_memory < FEW or used_memory() <= self._ceiling)
            if stays:
                return self._note(tensor, size, 0)
            content = tensor.view(-1).view(torch.uint8).numpy()
            return self._note(self._in_file(tensor.shape, tensor.dtype, content), 0, size)

    def zeros(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """New zeros on the CPU, in memory or in a file. If there is no room for them, they are never in memory."""
        size = prod(shape) * dtype.itemsize
        with self._lock:
            if size < LEAST or self.in_memory + size <= self._room:
                return self.hold(torch.zeros(shape, dtype=dtype, device="cpu"))
            return self._note(self._in_file(shape, dtype, np.broadcast_to(np.uint8(0), size)), 0, size)

    def _note(self, tensor: Tensor, in_memory: int, in_files: int) -> Tensor:
        storage = tensor.untyped_storage()
        self._held.add(id(storage))
        self._count(in_memory, in_files)
        weakref.finalize(storage, self._forget, id(storage), in_memory, in_files)
        return tensor

    def hold_in(self, state: dict[str, Tensor], names: Iterable[str]) -> None:
        """`hold` some tensors of a dictionary, unless they share memory: copies would not change together."""
        if self._folder is None:
            return
        large = [name for name in names if _is_worth_it(state[name])]
        if not large:
            return
        storages = [tensor.untyped_storage().data_ptr() for tensor in state.values() if tensor.layout == torch.strided]
        if len(set(storages)) == len(storages):
            for name in large:
                state[name] = self.hold(state[name])

    def _count(self, in_memory: int, in_files: int) -> None:
        self.in_memory += in_memory
        self.in_files += in_files
        self.most_in_files = max(self.most_in_files, self.in_files)

    def _forget(self, storage: int, in_memory: int, in_files: int) -> None:
        with self._lock:
            self._held.discard(storage)
            self._count(-in_memory, -in_files)

    def _in_file(self, shape: Sequence[int], dtype: torch.dtype, content: np.ndarray) -> Tensor:
        unit = max(mmap.ALLOCATIONGRANULARITY, 2 ** content.size.bit_length() // 16)  # so there are few sizes
        size = -(-content.size // unit) * unit
        free = self._slots[size]
        try:
            if not free:  # each file keeps a descriptor open, so they grow
                count = 1 + self._made[size] // 2
                file = _File(self._folder, count * size)
                free += [(file, place * size) for place in reversed(range(count))]
                self._made[size] += count
            file, start = slot = free.pop()
            array = file.write(content, start)
        except OSError as error:
            raise RunError(self.problem.format(folder=self._folder, reason=error.strerror)) from None
        weakref.finalize(array, self._free, slot, size).atexit = False  # the tensor and its views keep the array alive
        return torch.frombuffer(array, dtype=dtype).view(tuple(shape))

    def _free(self, slot: "_Slot", size: int) -> None:
        file, start = slot
        if self.returns_space:
            file.discard(start, size)
        self._slots[size].append(slot)


def _is_worth_it(tensor: Tensor) -> bool:
    """Whether it is large, and its bytes say all about it."""
    if tensor.layout != torch.strided or tensor.nbytes < LEAST:
        return False
    dense = type(tensor) is Tensor and tensor.is_cpu and tensor.is_contiguous()
    return dense and not (tensor.requires_grad or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())


class _File:
    """A file without a name, mapped into memory."""

    def __init__(self, folder: Path | None, size: int) -> None:
        self._file = tempfile.TemporaryFile(dir=folder, prefix=".spill-", buffering=0)  # noqa: SIM115 - closed below
        weakref.finalize(self, self._file.close)
        self._file.truncate(size)
        self._process = os.getpid()
        self.mapping = mmap.mmap(self._file.fileno(), size)
        _files.append(weakref.ref(self, _files.remove))

    def write(self, content: np.ndarray, start: int) -> np.ndarray:
        """Put bytes at a place, and return them there.

        Writing to the mapping would kill the process if the disk is full, except on Windows, which has reserved it.
        """
        array = np.frombuffer(self.mapping, np.uint8, content.size, start)
        if sys.platform == "win32":
            array[:] = content
        else:
            done = 0
            while done < content.size:
                piece = np.ascontiguousarray(content[done : done + 2**22])
                done += os.pwrite(self._file.fileno(), piece.data, start + done)
        return array

    def discard(self, start: int, size: int) -> None:
        """Free the space of some bytes, where the system can. A forked process leaves them to its parent."""
        if sys.platform == "linux" and os.getpid() == self._process:
            with suppress(OSError):
                self.mapping.madvise(mmap.MADV_REMOVE, start, size)


_Slot = tuple[_File, int]
"""with its start"""
_files: "list[weakref.ref[_File]]" = []
"""those that are open; `release_pages` looks at it after every event of a simulation, and a WeakSet is slower"""
_after_release = 0
"""the bytes of mapped files that were in memory after the last `release_pages`"""
_releasing = RLock()


def has_files() -> bool:
    """Whether this process keeps any tensors in files."""
    return bool(_files)


def release_pages() -> None:
    """Release the memory of the tensors in files. This loses nothing, even if another thread is using them.

    Linux moves their pages from the process to its cache of files. Other systems do so when they need the memory.
    """
    global _after_release
    if not _files or sys.platform != "linux":
        return
    with _releasing:
        _after_release = min(_after_release, now := _mapped_bytes())  # other files may have been closed
        if now > _after_release + BUSY:
            for file in filter(None, [reference() for reference in _files.copy()]):
                file.mapping.madvise(mmap.MADV_DONTNEED)
            _after_release = _mapped_bytes()


def _mapped_bytes() -> int:
    """How much of all mapped files is in the memory of this process."""
    return int(Path("/proc/self/statm").read_bytes().split()[2]) * mmap.PAGESIZE


NO_SPILL = Spill()
