"""Processes that are copies of this one (fork): they have its data, and know its functions."""

import gc
import os
import pickle
import signal
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

from manyhands.utils.errors import RunError
from manyhands.utils.machine.cores import confine_to
from manyhands.utils.processes.processes import fork_context
from manyhands.utils.processes.signals import blocked, handled_afterwards
from manyhands.utils.pytorch.device import protect_forks


def can_fork() -> bool:
    """Whether this system copies processes safely. Windows cannot, and the libraries of macOS may crash in a copy."""
    return sys.platform == "linux"


def is_fork() -> bool:
    """Whether Linux has made this process as a copy of another one.

    In the main thread of a copy, GNU OpenMP would wait forever for the threads of the original.
    """
    if sys.platform != "linux":
        return False
    try:
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
    except OSError:
        return True
    return not flags or bool(flags & 0x40)  # PF_FORKNOEXEC; some sandboxes report no flags at all


def why_no_fork() -> str:
    """Why this process cannot be copied, if it cannot."""
    if not can_fork():
        return "only Linux copies processes safely"
    if torch.cuda.is_available():
        return "copied processes cannot use PyTorch while it sees a GPU (CUDA_VISIBLE_DEVICES=-1 hides it)"
    return ""


def fork(
    serve: Callable[..., None], *arguments: Any, others: Sequence[Connection], daemon: bool = False
) -> tuple[BaseProcess, Connection]:
    """Start ``serve(pipe, *arguments)`` in a copy of this process; returns the copy, and this end of the pipe.

    ``others``: this process's ends of the pipes to earlier copies. The new copy closes those that it inherits, so that
    every copy notices when this process dies.
    """
    protect_forks()
    context = fork_context()
    near, far = context.Pipe()
    process = context.Process(target=_run, args=(serve, far, [near, *others], arguments), daemon=daemon)
    with warnings.catch_warnings():  # the threads that run now hold no lock that the copy needs
        warnings.simplefilter("ignore", DeprecationWarning)
        process.start()
    far.close()
    return process, near


def _run(
    serve: Callable[..., None], pipe: Connection, inherited: Sequence[Connection], arguments: Sequence[Any]
) -> None:
    gc.freeze()  # a collection would write to all inherited objects, and so copy their memory
    for other in inherited:
        other.close()
    serve(pipe, *arguments)
    os._exit(0)  # without writing what the other process had buffered


def pool_of_copies(count: int, begin: Callable[..., None], *arguments: Any) -> ProcessPoolExecutor:
    """A pool of copies of this process, each of which calls ``begin(*arguments)`` first."""
    protect_forks()
    return ProcessPoolExecutor(count, fork_context(), begin, arguments)


@contextmanager
def forking_undisturbed() -> Iterator[None]:
    """Ctrl-C reaches this process only after the block, and the copies that start in it only in `stand_apart`."""
    with handled_afterwards({signal.SIGINT}), blocked({signal.SIGINT}):
        yield


def stand_apart(cores: Sequence[int]) -> None:
    """In a copy: run only on these cores, and let Ctrl-C come only from `interrupt`, so that it comes once."""
    os.setpgrp()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # shells make commands in the background ignore it
    confine_to(cores)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


def interrupt(copy: BaseProcess | None = None) -> None:
    """Do what Ctrl-C does, to a copy or else to this process."""
    with suppress(ProcessLookupError):
        os.kill((copy and copy.pid) or os.getpid(), signal.SIGINT)


def portable(error: BaseException | None) -> BaseException | None:
    """The error, or one with the same message if it cannot be sent to another process."""
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return RunError(f"{type(error).__name__}: {error}")
    return error
