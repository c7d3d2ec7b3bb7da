"""The names, semaphores and locks with which unrelated processes of one machine share memory. Windows has none of them.

Names exist only until all processes have opened them. After that, the system frees everything with the last process.
"""

import _multiprocessing  # type: ignore[import-not-found]
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import cache
from math import inf
from multiprocessing.synchronize import SEM_VALUE_MAX, SEMAPHORE  # type: ignore[attr-defined]
from pathlib import Path
from typing import Protocol

from manyhands.utils.machine.cores import machine_name

if sys.platform != "win32":
    import fcntl

PREFIX = "manyh-"
"""of all names. macOS allows 31 characters for that of a semaphore"""
LONGEST_SLEEP = 0.02 if sys.platform == "linux" else 0.001
"""seconds of one wait for a semaphore. On macOS, Python polls during such a wait, and ever more rarely"""
STALE = 600.0
"""seconds after which a name must be that of processes that were all killed while they were opening it"""


class Semaphore(Protocol):
    def acquire(self, block: bool = True, timeout: float | None = None) -> bool: ...
    def release(self) -> None: ...


def folder() -> Path:
    """The folder for files that processes map into their memory."""
    return Path("/dev/shm" if sys.platform == "linux" else tempfile.gettempdir())


def free_bytes() -> int:
    """The room in `folder`; 0 if this system cannot share memory."""
    with suppress(OSError):
        return 0 if sys.platform == "win32" else shutil.disk_usage(folder()).free
    return 0


def room_for_tensors() -> float:
    """The bytes that torch may move into shared memory, so that enough is left for exchanges and for a DataLoader."""
    return free_bytes() * 3 // 4 if sys.platform == "linux" else inf


def neighbourhood() -> str:
    """A text that processes have in common if no link is between them, not even one between namespaces."""
    with suppress(OSError):
        return machine_name() + os.readlink("/proc/thread-self/ns/net")
    return machine_name()


@cache
def is_loopback_shaped() -> bool:
    """Whether somebody has given the loopback interface a rate or a delay, in order to imitate a network."""
    if not (tc := shutil.which("tc", path=os.pathsep.join([*os.get_exec_path(), "/sbin", "/usr/sbin"]))):
        return False
    queues = subprocess.run([tc, "qdisc", "show", "dev", "lo"], capture_output=True, check=False).stdout
    return any(kind in queues.split() for kind in (b"netem", b"tbf", b"htb", b"hfsc", b"cake"))


def reserve(file: int, start: int, size: int) -> None:
    """Raise OSError unless a part of a file has its memory. Linux kills a process that touches a page without any."""
    if sys.platform == "linux":
        os.posix_fallocate(file, start, size)


def create_semaphore(name: str) -> Semaphore:
    """A new one, at zero. The class in `multiprocessing` wraps the same type, but only a child can open that."""
    semaphore: Semaphore = _multiprocessing.SemLock(SEMAPHORE, 0, SEM_VALUE_MAX, f"/{name}", False)
    return semaphore


def open_semaphore(name: str) -> Semaphore:
    semaphore: Semaphore = _multiprocessing.SemLock._rebuild(0, SEMAPHORE, SEM_VALUE_MAX, f"/{name}")
    return semaphore


def unlink_semaphore(name: str) -> None:
    with suppress(OSError):
        _multiprocessing.sem_unlink(f"/{name}")


def remove_stale_names() -> None:
    for file in folder().glob(f"*{PREFIX}{'[0-9a-f]' * 12}*"):
        with suppress(OSError):
            if time.time() - file.stat().st_mtime > STALE:
                file.unlink()


def lock_byte(file: int, place: int) -> None:
    """Lock a byte of a file. The lock ends with the process, or when it closes the file. Forks do not inherit it."""
    assert sys.platform != "win32"
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, place)


def is_byte_locked(file: int, place: int) -> bool:
    """Whether another process has called `lock_byte` for it, and still has the file open."""
    assert sys.platform != "win32"
    try:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, place)
    except BlockingIOError, PermissionError:
        return True
    return False


def yield_core() -> None:
    """Let another process that waits for this core run first."""
    assert sys.platform != "win32"
    os.sched_yield()
