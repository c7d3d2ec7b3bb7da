"""Starts copies of this process (fork) that leave its exit handlers alone. Only for Linux.

In a copy, `multiprocessing` drops those handlers. That destroys each object that only a handler has kept: a
``TemporaryDirectory`` deletes its files, and a client of Ray crashes the copy. Users have not asked for our copies.
"""

import atexit
import os
from contextvars import ContextVar
from multiprocessing import util
from multiprocessing.context import ForkContext, ForkProcess

_is_ours = ContextVar("is_ours", default=False)


class _ProcessCopy(ForkProcess):
    def start(self) -> None:
        with _is_ours.set(True):
            super().start()


class Copying(ForkContext):
    """Stands for ``multiprocessing.get_context("fork")``."""

    Process = _ProcessCopy


def _keep_handlers() -> None:
    """In a new copy: neither drop the handlers nor run them. That of `multiprocessing` ends the copy's own children."""
    if _is_ours.get():
        vars(atexit).update(_clear=lambda: None, _run_exitfuncs=vars(util)["_exit_function"])


os.register_at_fork(after_in_child=_keep_handlers)
