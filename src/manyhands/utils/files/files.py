"""Files that other programs may have open, and the disks that they are on.

Windows cannot replace, move or delete a file while it is open or mapped into memory, nor a folder with such a file.
The live page, a virus scanner or a backup opens our files at any time, but only for a moment.
"""

import os
import secrets
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


PAUSES = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
"""seconds between the attempts"""
LOCAL_DISKS = ("ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "overlay", "apfs", "hfs", "ntfs", "refs")
"""their file systems"""
IN_MEMORY = ("tmpfs", "ramfs", "rootfs")
"""file systems that have no disk"""


def when_closed[T](change: Callable[..., T], *paths: Path | str) -> T:
    """``change(*paths)``, such as `os.replace` or `shutil.rmtree`; on Windows, try again while a file is open."""
    for pause in PAUSES if sys.platform == "win32" else ():
        try:
            return change(*paths)
        except PermissionError:
            time.sleep(pause)
    return change(*paths)


def link_if_possible(path: Path, target: str) -> None:
    """Make a symbolic link. Some file systems have none, and Windows allows them only to some users."""
    with suppress(OSError):
        path.symlink_to(target)


def share_if_possible(file: Path, link: Path) -> bool:
    """Give a second name to a file that is only ever replaced as a whole. Return whether the file system can."""
    try:
        os.link(file, link)
    except OSError:
        return False
    return True


@contextmanager
def replacing(file: Path, scratch: Path | None = None) -> Iterator[Path]:
    """Replace a file atomically: the block writes a scratch file, which then takes its place.

    If the block fails or the machine dies, the file stays as it was. The ``scratch`` file must be on the same disk.
    """
    scratch = scratch or scratch_for(file)
    try:
        yield scratch
        flush(scratch)
        when_closed(os.replace, scratch, file)
    except BaseException:
        scratch.unlink(missing_ok=True)
        raise


def scratch_for(file: Path, ending: str = "tmp") -> Path:
    """A hidden name beside a file, which no other process uses."""
    return file.with_name(f".{file.name[:100]}.{secrets.token_hex(6)}.{ending}")


def flush(file: Path) -> None:
    """Write a file through to its disk, so that it survives a power cut."""
    with file.open("rb+") as opened:  # Windows refuses to flush a file that is only open for reading
        os.fsync(opened.fileno())
        if sys.platform == "darwin":  # whose fsync leaves the content in the drive's cache
            import fcntl

            with suppress(OSError):  # a file server lacks this
                fcntl.fcntl(opened, fcntl.F_FULLFSYNC)


def write_private(file: Path, content: bytes) -> None:
    """Replace a file atomically with one that only its owner can read. Its folder is made if it is missing."""
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    with replacing(file) as scratch:
        scratch.touch(0o600, exist_ok=False)
        keep_private(scratch)
        scratch.write_bytes(content)


def keep_private(file: Path) -> None:
    """Take all rights to a file from other users, if its file system has such rights and this user may change them."""
    with suppress(OSError):
        if sys.platform != "win32":
            file.chmod(file.stat().st_mode & 0o700)
        elif user := os.environ.get("USERNAME"):  # Windows ignores the mode, and has a list of rights for each file
            subprocess.run(["icacls", file, "/inheritance:r", "/grant:r", f"{user}:F"], capture_output=True)


def read_tensors(file: Path) -> dict[str, "Tensor"]:
    """The tensors of a safetensors file, which can be replaced or deleted while they are in use."""
    from safetensors.torch import load_file

    mapped = load_file(file)
    return {name: tensor.clone() for name, tensor in mapped.items()} if sys.platform == "win32" else mapped


def is_of_system(path: str) -> bool:
    """Whether an absolute path is one of the system's devices or tables. ``/dev/shm`` holds ordinary files."""
    return path.startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/")


def becomes_readable(descriptor: int, seconds: float) -> bool:
    """Wait at most so long for a pipe to have bytes or to be closed; not for Windows."""
    return bool(select.select([descriptor], [], [], seconds)[0])


def is_on_local_disk(folder: Path) -> bool:
    """Whether a folder is neither on the network nor in memory."""
    return _file_system(folder) in LOCAL_DISKS


def is_in_memory(folder: Path) -> bool:
    """Whether the files of a folder are kept in RAM."""
    return _file_system(folder) in IN_MEMORY


def _file_system(folder: Path) -> str:
    import psutil

    path = folder.resolve()
    mounts = {Path(one.mountpoint): one.fstype.lower() for one in psutil.disk_partitions(all=True)}
    return next((mounts[one] for one in (path, *path.parents) if one in mounts), "")
