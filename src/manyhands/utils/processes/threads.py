"""Work that goes on in another thread."""

import _thread
import atexit
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

GLOO_THREAD = b"(pt_gloo_runloop)"
"""the name of the threads that run Gloo's collective operations, as /proc shows it"""
LONGEST_EXIT, NAP = 5.0, 0.01
"""seconds"""


@contextmanager
def alongside(work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run ``work`` in a thread. At the end of the block, set its event, and wait until it has returned."""
    over = threading.Event()
    thread = threading.Thread(target=work, args=(over,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def in_background[T](act: Callable[[], T]) -> Future[T]:
    """Call a function in a thread that, unlike an executor's, does not keep the program from ending."""
    outcome = Future[T]()

    def run() -> None:
        try:
            outcome.set_result(act())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def start_unnoticed(work: Callable[[], None]) -> None:
    """Start a thread in a user's program, which may join all threads that it finds, or wait for a blocked signal.

    So `threading` does not list this one, and it takes no signals.
    """

    def run() -> None:
        if sys.platform != "win32":
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        work()

    _thread.start_new_thread(run, ())


@cache
def wait_for_gloo_at_exit() -> None:
    """Let Gloo's threads free the tensors of their last operations before Python ends. Call this before other handlers.

    They need the GIL for that. If one still waits for it, or for a busy core, Python ends that thread, and C++ aborts
    the process: "terminate called without an active exception". ``destroy_process_group`` is no remedy while a DDP
    model holds the group.
    """
    atexit.register(_wait_for_gloo)


def _wait_for_gloo() -> None:
    """A thread that waits for the GIL wakes up when this one naps. So two looks in a row must find all asleep."""
    if "torch.distributed" not in sys.modules:
        return
    deadline, idle_looks = time.monotonic() + LONGEST_EXIT, 0
    while idle_looks < 2 and time.monotonic() < deadline:
        time.sleep(NAP)
        idle_looks = 0 if _is_gloo_busy() else idle_looks + 1


def _is_gloo_busy() -> bool:
    """Whether one of its threads runs, or waits for a core. Only Linux tells; elsewhere, the naps must do."""
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # the thread has ended
            if (thread / "stat").read_bytes().partition(GLOO_THREAD)[2].startswith((b" R", b" D")):
                return True
    return False
