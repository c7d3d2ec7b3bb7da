"""Sends files over a channel. Each takes its place only when it is whole.

rsync would need a second login with a shell that prints nothing, and a matching rsync on each machine.
"""

import os
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import IO

from manyhands.scripts.job.project import OWN_PREFIX, Entry, Listing
from manyhands.scripts.ssh.channel import BLOCK, KeeperChannel, KeeperMessage
from manyhands.utils.files.files import link_if_possible

KINDS = ("entry", "block", "whole", "sent")
"""of the messages: the start of an entry, a part of its content, its end, and the end of all"""
FLUSHED = 1_000_000
"""bytes from which a file is written through to the disk. If a power cut shortens a smaller one, it is sent again."""


def send_files(channel: KeeperChannel, root: Path, entries: Listing, count: Callable[[int], None]) -> None:
    """Send these entries, except for files that have vanished. ``count`` gets each number of bytes. Raises OSError."""
    for name, entry in entries.items():
        if not entry.is_file:
            channel.send("entry", [name, entry])
            continue
        try:
            file = (root / name).open("rb")
        except FileNotFoundError:
            continue
        with file:
            channel.send("entry", [name, entry])
            while block := file.read(min(BLOCK, entry.size - file.tell())):  # a log may have grown since the listing
                if not channel.send("block", None, block):
                    return
                count(len(block))
        channel.send("whole")
    channel.send("sent")


class FileReceiver:
    """Writes below ``root``, and never through a link. ``scratch``: for unfinished files; None for their own folder."""

    def __init__(self, root: Path, scratch: Path | None = None) -> None:
        self._root, self._scratch = root, scratch
        self._arriving: tuple[Path, Entry, IO[bytes]] | None = None

    def take(self, message: KeeperMessage) -> None:
        """Raises OSError."""
        if message.kind == "entry":
            name, fields = message.content
            self._begin(path_within(self._root, name), Entry(*fields))
        elif self._arriving and message.kind == "block":
            self._arriving[2].write(message.payload)
        elif self._arriving and message.kind == "whole":
            self._finish(*self._arriving)
            self._arriving = None

    def close(self) -> None:
        """Delete a file that is not whole."""
        if self._arriving:
            file, self._arriving = self._arriving[2], None
            Path(file.name).unlink(missing_ok=True)
            file.close()

    def _begin(self, path: Path, entry: Entry) -> None:
        if entry.is_folder:
            path.mkdir(exist_ok=True)
        elif entry.target:
            path.unlink(missing_ok=True)
            link_if_possible(path, entry.target)
        else:
            scratch = (self._scratch or path.parent) / f"{OWN_PREFIX}{secrets.token_hex(6)}"
            self._arriving = path, entry, scratch.open("xb")

    @staticmethod
    def _finish(path: Path, entry: Entry, file: IO[bytes]) -> None:
        file.flush()
        if entry.size >= FLUSHED:
            os.fsync(file.fileno())
        file.close()
        os.chmod(file.name, entry.mode & 0o777)
        os.utime(file.name, ns=(entry.modified, entry.modified))  # a script may choose its checkpoint by the time
        os.replace(file.name, path)


def path_within(root: Path, name: str) -> Path:
    """Raises OSError if the way from a ``root`` without links to this name has a link, or leads outside."""
    path = root / name
    if os.path.realpath(path.parent) != str(path.parent) or path.name == ".." or root not in path.parents:
        raise OSError(0, f"the way to {name} is a link, or leads out of the folder")
    return path
