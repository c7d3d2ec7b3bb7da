"""Stops Python code that computes or waits without end."""

import ctypes
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from manyhands.utils.processes.threads import alongside

_TICK, _IDLE = 0.5, 0.002
"""the seconds between two looks at the clock, and the processor time below which the process has only waited"""
_LEAST_SHARE = 0.1
"""of the time that always counts: a thread in the background can make a waiting process look busy"""


class TimeLimitError(BaseException):
    """Code has used up its time. As with Ctrl-C, ``except Exception`` does not catch this."""

    def __str__(self) -> str:
        return "it takes too long, perhaps in sleep(), input() or a loop that never ends"


@contextmanager
def limited_to(seconds: float | None) -> Iterator[None]:
    """Raise TimeLimitError in the block when the process has computed or been idle for this long. None is no limit.

    While the process computes, its processor time counts, so a busy machine does not cause the error. In any case,
    the error comes within ten times the limit.
    """
    if seconds is None:
        yield
        return
    thread = threading.get_ident()

    def watch(left: float, wake: Callable[[], None], has_ended: threading.Event) -> None:
        while left > 0:
            before = time.process_time()
            if has_ended.wait(_TICK):
                return
            computed = time.process_time() - before
            left -= max(computed, _LEAST_SHARE * _TICK) if computed > _IDLE else _TICK
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(TimeLimitError))
        wake()

    with _waking(thread) as wake, alongside(partial(watch, seconds, wake)):
        yield


@contextmanager
def _waking(thread: int) -> Iterator[Callable[[], None]]:
    """Yield a function that makes a waiting ``thread`` run Python code. That needs the main thread, and not Windows."""
    if not hasattr(signal, "pthread_kill") or thread != threading.main_thread().ident:
        yield lambda: None
        return
    usual = signal.signal(signal.SIGURG, lambda *_: None)
    try:
        yield lambda: signal.pthread_kill(thread, signal.SIGURG)
    finally:
        signal.signal(signal.SIGURG, usual or signal.SIG_DFL)
