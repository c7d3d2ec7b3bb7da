"""Lets a process go on when its terminal is gone, or the program that has read its output, such as ``tee``.

In a shutdown, these end at once. Printing then raises an error, and would keep a process from saving its work.
"""

import errno
import io
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any

NO_HOST_NAME = b"[c10d] The hostname of the client socket cannot be retrieved"


@contextmanager
def dropped_if_lost() -> Iterator[None]:
    """In this block, standard output and standard error drop what nobody can read any more."""
    with ExitStack() as guards:
        for stream in (sys.__stdout__, sys.__stderr__):
            if isinstance(stream, io.TextIOWrapper):
                guards.enter_context(_guarded(stream, "write"))
                guards.enter_context(_guarded(stream, "flush"))
        yield


@contextmanager
def _guarded(stream: io.TextIOWrapper, name: str) -> Iterator[None]:
    """This changes the stream instead of replacing it, because loggers and progress bars already hold it."""
    method: Callable[..., Any] = getattr(stream, name)

    def guarded(*arguments: Any) -> Any:
        try:
            return method(*arguments)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EPIPE):
                raise
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), stream.fileno())
        return method(*arguments)

    setattr(stream, name, guarded)
    try:
        yield
    finally:
        if getattr(stream, name) is guarded:  # otherwise a library, such as wandb, has wrapped it in turn
            setattr(stream, name, method)


@contextmanager
def without_host_name_warning() -> Iterator[None]:
    """In this block, drop PyTorch's warning that an address has no name. It is harmless, and comes once in a process.

    C++ writes it, so all else that goes to standard error is held back until the block ends.
    """
    with ExitStack() as files:
        try:
            held = files.enter_context(tempfile.TemporaryFile())
            usual = files.enter_context(open(os.dup(2), "wb"))
        except OSError:  # there is no standard error, or no room for the file
            pass
        else:
            files.callback(_release, held, usual)
            os.dup2(held.fileno(), 2)
        yield


def _release(held: IO[bytes], usual: IO[bytes]) -> None:
    os.dup2(usual.fileno(), 2)
    held.seek(0)
    with suppress(OSError):
        os.write(2, b"".join(line for line in held if NO_HOST_NAME not in line))
