"""Lets another library write a user's file as if in place, but so that a crash leaves either the old or the new one.

`files.replacing` suits our own files. A user's file may be a link, have special rights, or be open elsewhere.
"""

import errno
import os
import shutil
import socket
import stat
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from manyhands.utils.files.files import flush, when_closed

SCRATCH = ".manyhands-saving-"
"""the start of a scratch folder's name"""
ABANDONED = 3600
"""seconds without a write after which another machine's scratch folder counts as a leftover"""
DESCRIPTORS = ("/proc/", "/dev/fd/")
"""folders with links that stand for open files"""
MOST_LINKS = 40
DISK_IS_FULL = (errno.ENOSPC, errno.EDQUOT)


class _Scratch(NamedTuple):
    path: Path
    """by which the new content is written"""
    move: Callable[[Path], None]
    """puts the content in the place of a file, in one step"""


def write_whole(path: str, write: Callable[[str], None], *, links: str | None) -> None:
    """Let ``write`` fill a scratch file, and put that in the place of ``path``.

    The scratch file has the same stem, and its path is ASCII if this one is: PyTorch names its archive by both.
    ``write`` gets the path itself if that is a device or a pipe, or if no file can be made beside it.

    ``links``: a folder for temporary links; None for the system's.

    After an error of ``write``, the old file is unchanged.
    """
    name = os.path.basename(path).rsplit(".", 1)[0] + (".part" if path.isascii() else ".pärt")
    with ExitStack() as cleanup:
        target, scratch = None, None
        with suppress(OSError, ValueError):  # the writer has its own errors for a bad path
            if target := _writable_file(path):
                scratch = cleanup.enter_context(_scratch_in(target.parent, name, links))
        if not (target and scratch):
            write(path)
            return
        can_replace = _prepare_replacement(scratch.path, target)
        try:
            write(str(scratch.path))
        except (OSError, RuntimeError) as error:
            error.add_note(f"{path} is unchanged. The disk needs room for the new file beside the old one.")
            raise
        if not (can_replace and _replace(scratch, target)):
            shutil.copyfile(scratch.path, target)
            _flush_if_possible(target)


def _writable_file(path: str) -> Path | None:
    """Follow symbolic links to a plain file, which need not exist. Return None if the path leads to anything else."""
    for _ in range(MOST_LINKS):
        folder, name = os.path.split(path)
        if not name or os.path.join(os.path.realpath(folder), "").startswith(DESCRIPTORS):
            return None
        try:
            mode = os.lstat(path).st_mode
        except FileNotFoundError:
            return Path(path)
        if not stat.S_ISLNK(mode):
            return Path(path) if stat.S_ISREG(mode) and os.access(path, os.W_OK) else None
        path = os.path.join(folder, os.readlink(path))
    return None


# ---- scratch files


@contextmanager
def _scratch_in(folder: Path, name: str, links: str | None) -> Iterator[_Scratch]:
    with ExitStack() as cleanup:
        try:
            scratch = cleanup.enter_context(_nameless_scratch(folder, name, links))
        except OSError:
            scratch = cleanup.enter_context(_hidden_scratch(folder, name))
        yield scratch


@contextmanager
def _nameless_scratch(folder: Path, name: str, links: str | None) -> Iterator[_Scratch]:
    """Make a file that no listing shows, and that vanishes with this process. Only Linux's local disks can."""
    if sys.platform != "linux":
        raise OSError
    with ExitStack() as cleanup:
        descriptor = os.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o666)
        cleanup.callback(os.close, descriptor)
        source = Path(f"/proc/self/fd/{descriptor}").parent.resolve(strict=True) / str(descriptor)
        link = Path(cleanup.enter_context(TemporaryDirectory(dir=links, ignore_cleanup_errors=True)), name)
        link.symlink_to(source)

        def give_name(file: Path) -> None:
            os.link(source, file, src_dir_fd=descriptor)  # only with a descriptor does Python follow the source

        def move(target: Path) -> None:
            try:
                give_name(target)
            except FileExistsError:
                with _hidden_scratch(folder, name) as named:
                    named.path.unlink()
                    give_name(named.path)
                    named.move(target)

        yield _Scratch(link, move)


@contextmanager
def _hidden_scratch(folder: Path, name: str) -> Iterator[_Scratch]:
    """Make a file in a hidden folder, whose name tells which process has made it."""
    _remove_leftovers(os.path.abspath(folder))
    file = folder / f"{SCRATCH}{_machine()}-{os.getpid()}-{os.urandom(4).hex()}" / name
    file.parent.mkdir()
    try:
        file.touch()
        yield _Scratch(file, lambda target: when_closed(os.replace, file, target))
    finally:
        shutil.rmtree(file.parent, ignore_errors=True)


@cache
def _machine() -> str:
    """Return a name that processes share if they can see each other's numbers."""
    namespace = ""
    with suppress(OSError):
        namespace = os.readlink("/proc/self/ns/pid")
    return f"{zlib.crc32(os.fsencode(socket.gethostname() + namespace)):08x}"


@cache
def _remove_leftovers(folder: str) -> None:
    """Remove the scratch folders of killed processes. Each process looks once, because a folder may be huge."""
    import psutil

    for scratch in Path(folder).glob(f"{SCRATCH}*"):
        with suppress(OSError, ValueError):
            machine, pid, _ = scratch.name.removeprefix(SCRATCH).split("-")
            has_ended = machine == _machine() and not psutil.pid_exists(int(pid))
            last_write = max(path.stat().st_mtime for path in (scratch, *scratch.iterdir()))
            if has_ended or time.time() - last_write > ABANDONED:
                shutil.rmtree(scratch)


# ---- taking the old file's place


def _prepare_replacement(scratch: Path, target: Path) -> bool:
    """Give the scratch file the owner and the rights of the target. Return whether it can stand in for the target.

    Other names and open descriptors would keep the old content. An empty file is usually one that a program has
    opened, to read what another one writes.
    """
    try:
        old, new = target.stat(), scratch.stat()
    except FileNotFoundError:
        return True
    try:
        if old.st_mode != new.st_mode:
            scratch.chmod(stat.S_IMODE(old.st_mode) | stat.S_IWUSR)
        if sys.platform != "win32" and (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
            os.chown(scratch, old.st_uid, old.st_gid)
    except OSError:
        return False
    if sys.platform == "linux":
        with suppress(OSError):  # not all file systems have extended attributes, such as lists of rights
            for attribute in os.listxattr(target):
                os.setxattr(scratch, attribute, os.getxattr(target, attribute))
    return old.st_nlink <= 1 and old.st_size > 0 and not _is_open_here(old)


def _is_open_here(file: os.stat_result) -> bool:
    """Whether this process has the file open. Windows does not tell, but refuses to replace such a file."""
    for descriptor in Path("/dev/fd").glob("*"):
        with suppress(OSError):  # it was closed meanwhile
            if os.path.samestat(os.fstat(int(descriptor.name)), file):
                return True
    return False


def _replace(scratch: _Scratch, target: Path) -> bool:
    """Return False if the system refuses, as it does for a single file that is mounted into a container."""
    _flush_if_possible(scratch.path)
    try:
        scratch.move(target)
    except OSError:
        return False
    with suppress(OSError):  # the script may now delete an older checkpoint, so the new name must be on the disk
        folder = os.open(target.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
    return True


def _flush_if_possible(file: Path) -> None:
    """Raise OSError if the content is lost. A file server may only now report that it is full."""
    try:
        flush(file)
    except OSError as error:
        if error.errno in (*DISK_IS_FULL, errno.EIO):
            raise
