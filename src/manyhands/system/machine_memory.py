"""The memory of this machine."""

import ctypes
import platform
import sys

from manyhands.errors import UserError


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


def check_memory(needed: float, purpose: str, advice: str) -> None:
    """Raise UserError if this machine has fewer bytes of memory than needed; ``purpose``: what needs them."""
    gib, there = needed / 2**30, memory_gib()
    if there and gib > there:
        raise UserError(
            f"{purpose} {gib:,.0f} GiB of memory, but this machine has {there:,.0f} GiB: use a smaller {advice}"
        )


def keep_freed_memory() -> None:
    """Make the C library keep freed memory for the next step instead of returning it to the system.

    A training step allocates and frees the same vectors again and again. glibc returns large ones to the system each
    time, so every step has to get new pages: 57,000 page faults, a sixth of the time, in a round of ten LeNet-5
    clients. With other C libraries this does nothing.
    """
    if sys.platform == "linux" and platform.libc_ver()[0] == "glibc":
        libc, trim_threshold, mmap_threshold = ctypes.CDLL(None), -1, -3
        libc.mallopt(trim_threshold, 2**30)
        libc.mallopt(mmap_threshold, 2**30)
