"""Stops Python code that computes without end."""

import ctypes
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager


class TimeLimitError(BaseException):
    """Code has used up its time. As with Ctrl-C, ``except Exception`` does not catch this."""

    def __str__(self) -> str:
        return "it computes for too long, perhaps in a loop that never ends"


@contextmanager
def limited_to(seconds: float | None) -> Iterator[None]:
    """Raise TimeLimitError in the block when the process has computed for this long. None sets no limit.

    Only processor time counts, so a busy machine does not cause the error.
    """
    if seconds is None:
        yield
        return
    thread, end, has_ended = threading.get_ident(), time.process_time() + seconds, threading.Event()

    def watch() -> None:
        while not has_ended.wait(0.2):
            if time.process_time() > end:  # Windows has no signal for this
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(TimeLimitError))
                return

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        watcher.join()
