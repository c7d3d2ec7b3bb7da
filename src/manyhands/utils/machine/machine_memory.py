"""The memory of this machine."""

import ctypes
import mmap
import os
import platform
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from math import inf
from pathlib import Path

from manyhands.utils.errors import UserError
from manyhands.utils.machine.cores import control_groups

_HUGE_PAGE = 2**21
_DONT_NEED, _USE_HUGE_PAGES, _COLLAPSE = 4, 14, 25
_kept = 2**25, 2**26
"""bytes of the largest freed block, and of the end of the heap, that glibc keeps; it reaches these by itself"""


def memory_gib() -> float | None:
    """The memory of this machine; None if the system does not say."""
    import psutil

    try:
        return round(int(psutil.virtual_memory().total) / 2**30, 1)
    except OSError:
        return None


def free_memory() -> int:
    """The bytes that the system could give to new processes."""
    import psutil

    return int(psutil.virtual_memory().available)


def free_memory_of_rank(ranks: int) -> float:
    """The further bytes that this process can take, if so many like it share the machine and the limit of a job."""
    return min(free_memory() / ranks, job_memory() / ranks - used_memory())


def used_memory() -> int:
    """The bytes that this process has in memory."""
    import psutil

    return int(psutil.Process().memory_info().rss)


def peak_memory() -> int:
    """The most bytes that this process has had in memory since it started, or since `forget_peak`."""
    if sys.platform == "win32":
        import psutil

        return int(psutil.Process().memory_info().peak_wset)
    import resource

    with suppress(OSError, IndexError):  # getrusage would include the peak of the program that started this one
        return 1024 * int(Path("/proc/self/status").read_bytes().split(b"VmHWM:")[1].split()[0])
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def forget_peak() -> None:
    """Measure `peak_memory` from now on. Only Linux can do so."""
    with suppress(OSError), Path("/proc/self/clear_refs").open("wb") as file:
        file.write(b"5")


def job_memory(listed: Path = Path("/proc/self/cgroup"), mounted: Path = Path("/sys/fs/cgroup")) -> float:
    """The bytes to which Linux limits the container or job of this process; infinite without a limit."""
    least = inf
    with suppress(OSError):
        for folder, version in control_groups(listed.read_text("utf-8"), "memory", mounted):
            file = folder / ("memory.limit_in_bytes" if version == 1 else "memory.max")
            with suppress(OSError, ValueError):  # "max" is no limit
                least = min(least, float(file.read_bytes()))
    return least


def check_memory(needed: float, purpose: str, advice: str) -> None:
    """Raise UserError if this machine has fewer bytes of memory than needed; ``purpose``: what needs them."""
    gib, there = needed / 2**30, memory_gib()
    if there and gib > there:
        raise UserError(
            f"{purpose} {gib:,.0f} GiB of memory, but this machine has {there:,.0f} GiB: use a smaller {advice}"
        )


def keep_freed_memory(below: int = 2**30) -> None:
    """Make the C library keep freed memory for the next step instead of returning it to the system.

    A training step allocates and frees the same vectors again and again. glibc returns large ones to the system each
    time, so every step has to get new pages: 57,000 page faults, a sixth of the time, in a round of ten LeNet-5
    clients. With other C libraries this does nothing.

    ``below``: larger blocks still go back to the system. Vectors of a large model leave holes that are rarely filled.
    """
    _keep(min(below, 2**30), 2**30)


@contextmanager
def freeing_at_once() -> Iterator[None]:
    """Make the C library return freed memory to the system at once, while the context lasts.

    Otherwise, small objects that stay between freed tensors would make the heap grow with each tensor.
    """
    before = _kept
    _keep(2**17, 2**20)
    try:
        yield
    finally:
        _keep(*before)


def _has_glibc() -> bool:
    return sys.platform == "linux" and platform.libc_ver()[0] == "glibc"


def _keep(block: int, top: int) -> None:
    global _kept
    _kept = block, top
    if _has_glibc():
        libc, trim_threshold, mmap_threshold = ctypes.CDLL(None), -1, -3
        libc.mallopt(trim_threshold, top)
        libc.mallopt(mmap_threshold, block)


def keep_heaps_of_threads() -> None:
    """Make the C library keep the freed memory of other threads than the first.

    glibc gives them heaps of 64 MiB, and returns each heap that is empty.
    """
    if _has_glibc():
        top_pad = -2
        ctypes.CDLL(None).mallopt(top_pad, 2**26)


def drop_mapped_pages(address: int, size: int) -> None:
    """If these bytes are mapped from a file, and unchanged, leave them to Linux's cache until they are read again."""
    first, count = -(-address // mmap.PAGESIZE), size // mmap.PAGESIZE - 1
    if count <= 0 or not (advise := _madvise()):
        return
    with suppress(OSError), Path("/proc/self/pagemap").open("rb", buffering=0) as pages:
        pages.seek(8 * first)
        flags = pages.read(8 * count)[7 if sys.byteorder == "little" else 0 :: 8]
        # Bits 63 to 61 say "present", "swapped" and "of a file": https://docs.kernel.org/admin-guide/mm/pagemap.html
        if len(flags) == count and {byte >> 5 for byte in set(flags)} == {0b101}:
            advise(ctypes.c_void_p(first * mmap.PAGESIZE), ctypes.c_size_t(count * mmap.PAGESIZE), _DONT_NEED)


def prefer_huge_pages(address: int, size: int) -> None:
    """Ask Linux for pages of 2 MiB for these bytes, if they are many. Fewer pages make passes over them faster."""
    first_page, last_page = address // _HUGE_PAGE, (address + size - 1) // _HUGE_PAGE
    if size >= _kept[0]:  # each such block is mapped anew
        _ask_for_huge_pages.__wrapped__(first_page, last_page)
    elif size >= _HUGE_PAGE // 8:
        _ask_for_huge_pages(first_page, last_page)


@lru_cache(maxsize=4096)
def _ask_for_huge_pages(first_page: int, last_page: int) -> None:
    """The heap keeps this advice when a block is freed, and each step of a training gets the same pages again."""
    pages = range(first_page, last_page + 1)
    _advise(pages.start, len(pages), _USE_HUGE_PAGES)
    for page in pages:
        _collapse(page)


@lru_cache(maxsize=4096)
def _collapse(page: int) -> None:
    """Join the small pages that memory has from an earlier use. Linux can do that since version 6.1."""
    _advise(page, 1, _COLLAPSE)


def _advise(first_page: int, pages: int, advice: int) -> None:
    if madvise := _madvise():
        madvise(ctypes.c_void_p(first_page * _HUGE_PAGE), ctypes.c_size_t(pages * _HUGE_PAGE), advice)


@cache
def _madvise() -> Callable[..., int] | None:
    return ctypes.CDLL(None).madvise if sys.platform == "linux" else None


def same_memory(address: int, other: int, size: int) -> bool:
    """Whether so many bytes are equal at two addresses."""
    return not _memcmp()(address, other, size)


@cache
def _memcmp() -> Callable[[int, int, int], int]:
    memcmp = ctypes.CDLL("msvcrt" if os.name == "nt" else None).memcmp
    memcmp.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t
    return memcmp


def return_freed_memory() -> None:
    """Give the system what the C library has kept so far, such as the models of a trial."""
    if _has_glibc():
        ctypes.CDLL(None).malloc_trim(0)
