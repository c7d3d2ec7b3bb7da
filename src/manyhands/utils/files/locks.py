"""The lock that gives a folder to one command at a time, on any system and any file system.

The system's own locks are not enough. On some file systems of clusters they end at the host, or do nothing. So the
lock is a lease of filelock: a file in the folder that names its owner, who renews it every second. On its own host, the
folder of a killed owner is free at once. Another host takes the folder when it has seen no renewal for `LEASE` seconds.
So does the same host on a file system that cannot swap two files, such as NFS.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from manyhands.utils.errors import BusyError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from filelock import SoftFileLease

RENEWAL = 1.0
"""seconds after which the owner renews its lease"""
LEASE = 30.0
"""seconds after which a lease that was not renewed ends. filelock needs the same number in all releases"""
_FILE = ".lease.lock"


class Claim(NamedTuple):
    """The file of a lease, and what its owner has written into it."""

    file: Path
    content: bytes

    def is_lost(self) -> bool:
        """Whether the file was deleted, or another command took this one for dead. Raises OSError."""
        try:
            return self.file.read_bytes() != self.content
        except FileNotFoundError:
            return True


def is_claim(name: str) -> bool:
    """Whether a file of this name belongs to the lock. Earlier releases have left ``.lock`` and ``.lock+…``."""
    return name == ".lock" or name.startswith((_FILE, ".lock+"))


def is_locked(folder: Path) -> bool:
    """Whether a command owns the folder. One that has died on another host counts until its lease ends."""
    lease = _lease(folder)
    if _is_held_here(lease):
        return True
    if abs(time.time() - _renewed_at(folder)) > LEASE:
        return False
    try:
        with lease.acquire(timeout=RENEWAL / 10):  # only so does filelock tell that the owner has died on this host
            return False
    except TimeoutError:
        return True


def has_living_owner(folder: Path) -> bool:
    """Whether a command of this host owns the folder. Unlike `is_locked`, this neither waits nor writes."""
    try:
        renewed_at = _renewed_at(folder)
    except OSError:  # the lease of another user
        return True
    is_fresh = abs(time.time() - renewed_at) < 3 * RENEWAL
    return renewed_at > 0 and (is_fresh or _is_held_here(_lease(folder), if_hidden=True))


@contextmanager
def locked(folder: Path) -> Iterator[Claim]:
    """Own a folder, which is made if it is missing. Raises BusyError if another command owns it, and OSError."""
    lease = _lease(folder)
    _acquire(lease, folder)
    try:
        yield Claim(folder / _FILE, (folder / _FILE).read_bytes())
    finally:
        lease.release()


def _lease(folder: Path) -> "SoftFileLease":
    from filelock import SoftFileLease  # slow to import

    return SoftFileLease(folder / _FILE, lease_duration=LEASE, heartbeat_interval=RENEWAL, thread_local=False)


def _acquire(lease: "SoftFileLease", folder: Path) -> None:
    """Wait for the lease only as long as its owner gives no sign of life."""
    folder.mkdir(parents=True, exist_ok=True)
    start, renewed_at, has_told = time.monotonic(), _renewed_at(folder), False
    while True:
        try:
            lease.acquire(blocking=False)
            return
        except FileNotFoundError:  # a command that leaves its new folder empty deletes it again
            if folder.exists():
                raise
        except TimeoutError:
            if _is_held_here(lease) or _renewed_at(folder) not in (0, renewed_at):
                raise BusyError(f"another command is working on {folder}: wait until it has ended") from None
        waited = time.monotonic() - start
        if waited > LEASE + RENEWAL:  # filelock would wait forever on NFS, or if a power cut has left the file empty
            (folder / _FILE).unlink(missing_ok=True)
        if waited > 3 * RENEWAL and not has_told:
            terminal.tell(f"the command that had {folder} seems to have died: waiting {LEASE - waited:.0f} s for it")
            has_told = True
        time.sleep(RENEWAL / 10)


def _renewed_at(folder: Path) -> float:
    """Return the time of the lease's file, by its owner's clock; 0 if there is none."""
    try:
        with (folder / _FILE).open("rb") as opened:  # NFS answers from its cache about a file that is not opened
            return os.fstat(opened.fileno()).st_mtime
    except FileNotFoundError, NotADirectoryError:
        return 0


def _is_held_here(lease: "SoftFileLease", *, if_hidden: bool = False) -> bool:
    """Whether the owner runs on this host. It then keeps the folder even if it renews nothing, as after Ctrl-Z.

    ``if_hidden`` is the answer if the system does not show the files of that process, which another user has started.
    """
    import psutil

    if owner := lease.owner:
        try:
            return os.path.realpath(lease.lock_file) in [file.path for file in psutil.Process(owner.pid).open_files()]
        except (psutil.Error, OSError) as error:
            return if_hidden and isinstance(error, psutil.AccessDenied)
    return False
