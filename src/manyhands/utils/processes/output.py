"""Drops output of the whole process: what would only repeat itself or mislead, and what nobody can read any more."""

import errno
import io
import logging
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from typing import IO, Any

NO_HOST_NAME = b"[c10d] The hostname of the client socket cannot be retrieved"


class _Silence:
    """Hides logs and standard error from the start of the first block until the end of the last.

    The blocks of threads overlap. If each restored what it had found, the later one would hide the output for good.
    """

    def __init__(self) -> None:
        self._lock, self._redirection = threading.Lock(), ExitStack()
        self._blocks = 0

    def begin(self) -> None:
        with self._lock:
            if not self._blocks:
                self._redirection.callback(logging.disable, level := logging.root.manager.disable)
                self._redirection.enter_context(redirect_stderr(io.StringIO()))
                logging.disable(max(level, logging.WARNING))
            self._blocks += 1

    def end(self) -> None:
        with self._lock:
            self._blocks -= 1
            if not self._blocks:
                self._redirection.close()


_SILENCE = _Silence()


@contextmanager
def quietly() -> Iterator[None]:
    """Hide standard error and logs below errors, such as what a library reports when it loads a model again."""
    _SILENCE.begin()
    try:
        yield
    finally:
        _SILENCE.end()


@contextmanager
def dropped_if_lost() -> Iterator[None]:
    """In this block, standard output and standard error drop what nobody can read any more.

    In a shutdown, the terminal and programs such as ``tee`` end at once. Printing would then raise an error, and keep
    the process from saving its work.
    """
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
