"""Threads for the work that a backward pass hands over for each bucket.

Starting a thread waits until it runs, which would hold up the pass. Python's own pool does not suit, because the exit
of a failed run would wait for messages that never come.
"""

import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from manyhands.clusters.processes.wire import in_thread

T = TypeVar("T")
Inbox = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]


class SpareThreads:
    """As many threads as have ever had work at once, so no work waits for other work. They end with this object."""

    def __init__(self) -> None:
        self._idle: list[Inbox] = []

    def submit(self, work: Callable[[], T]) -> Future[T]:
        """Begin some work. Only one thread at a time may call this."""
        if self._idle:
            inbox = self._idle.pop()
        else:
            inbox = Inbox()
            weakref.finalize(self, inbox.put, None).atexit = False
            in_thread(partial(_serve, inbox, self._idle))
        inbox.put((work, future := Future[T]()))
        return future


def _serve(inbox: Inbox, idle: list[Inbox]) -> None:
    for work, future in iter(inbox.get, None):
        try:
            conclude = partial(future.set_result, work())
        except BaseException as error:  # whoever asks for the result gets it
            conclude = partial(future.set_exception, error)
        del work, future  # an idle thread must keep no tensors
        idle.append(inbox)
        conclude()
        del conclude
