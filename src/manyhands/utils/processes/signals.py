"""Ctrl-C, and the signals with which other programs end this one.

Schedulers of clusters send SIGTERM. When a machine shuts down, systemd sends it to all processes at once, and after a
login also SIGHUP. Windows has no such request, and ends a process at once. There, a program can only send Ctrl-Break,
which counts as Ctrl-C.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

PERIOD = 0.1
"""seconds between two looks at whether a program that was asked to end can do so"""
TERMINATION = signal.SIGTERM


def shutdown_signals() -> set[int]:
    """SIGTERM, and SIGHUP where it exists."""
    return {signal.SIGTERM} if sys.platform == "win32" else {signal.SIGTERM, signal.SIGHUP}


def can_signal_process() -> bool:
    """Whether a program can ask one certain process to end."""
    return sys.platform != "win32"


def termination_handler() -> Any:
    """What SIGTERM does now: a function, or a constant that `handle_termination` takes too."""
    return signal.getsignal(signal.SIGTERM) or signal.SIG_DFL


def handle_termination(handler: Any) -> None:
    """Replace the handler of SIGTERM, and of no other signal. Raises ValueError outside of the main thread."""
    signal.signal(signal.SIGTERM, handler)


def raise_termination() -> None:
    """Send SIGTERM to this process."""
    signal.raise_signal(signal.SIGTERM)


class _Requests:
    """A handler that calls ``end`` for the first SIGTERM or SIGHUP, and then for each repeated SIGTERM."""

    def __init__(self, end: Callable[[], None]) -> None:
        self.end = end
        self.end_at_once = end
        """the same, even while `termination_postponed` replaces `end`"""
        self.counts_repeats = True
        self._heard: set[int] = set()

    def __call__(self, number: int, frame: object) -> None:
        is_first = not self._heard
        is_repeat = number == signal.SIGTERM and number in self._heard
        self._heard.add(number)
        if is_first or (is_repeat and self.counts_repeats):
            self.end()


def on_termination(end: Callable[[], None]) -> None:
    """Call a function in the main thread when another program asks this one to end, or its terminal is closed.

    SIGTERM and SIGHUP together are one request. Ctrl-Break interrupts the program.
    """
    requests = _Requests(end)
    signal.signal(signal.SIGTERM, requests)
    if sys.platform == "win32":
        signal.signal(signal.SIGBREAK, signal.default_int_handler)
    elif (hang_up := signal.getsignal(signal.SIGHUP)) == signal.SIG_DFL or isinstance(hang_up, _Requests):
        signal.signal(signal.SIGHUP, requests)  # not under nohup, nor if the program has a handler of its own


def on_any_request_to_end(call: Callable[[], None]) -> None:
    """Call a function in the main thread for each Ctrl-C, SIGTERM and SIGHUP, instead of ending."""
    for number in (signal.SIGINT, *shutdown_signals()):
        signal.signal(number, lambda *_: call())


def ignore_repeated_termination() -> None:
    """Call the function of `on_termination` only once: a launcher may pass on a SIGTERM that all processes have got."""
    if isinstance(requests := signal.getsignal(signal.SIGTERM), _Requests):
        requests.counts_repeats = False


@contextmanager
def termination_postponed(seconds: float, state: Callable[[], object]) -> Iterator[None]:
    """In this block, the function of `on_termination` waits until ``state`` changes, but at most so many seconds.

    A second request ends the waiting.
    """
    requests = signal.getsignal(signal.SIGTERM)
    if sys.platform == "win32" or not isinstance(requests, _Requests):  # or this is no program of its own
        yield
        return
    end, deadline, before = requests.end, 0.0, None

    def ask() -> None:
        nonlocal deadline, before
        deadline, before = time.monotonic() + seconds, state()
        requests.end = end
        signal.signal(signal.SIGALRM, look)
        signal.setitimer(signal.ITIMER_REAL, PERIOD, PERIOD)

    def look(*_: Any) -> None:
        if state() != before or time.monotonic() > deadline:
            signal.setitimer(signal.ITIMER_REAL, 0)
            end()

    requests.end = ask
    try:
        yield
    finally:
        if deadline:  # otherwise the timer is somebody else's
            signal.setitimer(signal.ITIMER_REAL, 0)
        requests.end = end


class PostponedStop:
    """Holds back a Ctrl-C, SIGTERM or SIGHUP that comes while ``is_worth_waiting()``. A repeated one acts at once."""

    def __init__(self, is_worth_waiting: Callable[[], bool]) -> None:
        self._is_worth_waiting = is_worth_waiting
        self._handlers: dict[int, Any] = {}
        self._held: list[int] = []
        self.is_requested = False
        """whether a signal has come since the last `carry_out`. If it was passed on, its handler may be waiting too"""

    @contextmanager
    def in_force(self, announce: Callable[[], None]) -> Iterator[None]:
        """Handle the signals in this block, unless it is outside of the main thread. ``announce`` tells the user."""
        owner = os.getpid()

        def handle(number: int, frame: object) -> None:
            self.is_requested = True
            if number in self._held:
                self.carry_out()
            elif os.getpid() == owner and self._is_worth_waiting():  # a forked process inherits the handler
                self._held.append(number)
                with suppress(OSError, RuntimeError):  # the terminal may be closed, or in the middle of a write
                    announce()
            else:
                self._pass_on(number, frame)

        if threading.current_thread() is threading.main_thread():
            numbers = {signal.SIGINT, *shutdown_signals()}
            heeded = [number for number in numbers if signal.getsignal(number) not in (signal.SIG_IGN, None)]
            self._handlers = {number: signal.signal(number, handle) for number in heeded}
        try:
            yield
        finally:
            for number, handler in self._handlers.items():
                if signal.getsignal(number) is handle:  # the user's code may have set another one
                    signal.signal(number, handler)
            self.carry_out()

    def carry_out(self) -> None:
        """Do now what the signal that is held back would have done, if there is one."""
        self.is_requested = False
        if not self._held:
            return
        number, self._held = self._held[0], []
        if isinstance(requests := self._handlers[number], _Requests):
            requests.end_at_once()
        else:
            self._pass_on(number, None)

    def _pass_on(self, number: int, frame: object) -> None:
        if callable(handler := self._handlers[number]):
            handler(number, frame)
        else:
            signal.signal(number, handler)
            signal.raise_signal(number)


@contextmanager
def no_interrupt_lost() -> Iterator[None]:
    """In this block, a KeyboardInterrupt that Python drops is raised again at the next call of a function.

    A signal's handler runs wherever the main thread is. If that is a finalizer, such as the callback of a weak
    reference to a tensor, Python only prints the exception, and goes on.
    """
    if threading.current_thread() is not threading.main_thread():  # no handler interrupts this one
        yield
        return
    usual_hook = sys.unraisablehook

    def raise_at_call(frame: object, event: str, argument: object) -> None:
        if event == "call":
            raise KeyboardInterrupt  # this also removes the profile function

    def notice(dropped: Any) -> None:
        if dropped.exc_type is KeyboardInterrupt:
            sys.setprofile(raise_at_call)
        else:
            usual_hook(dropped)

    sys.unraisablehook = notice
    try:
        yield
    finally:
        if sys.unraisablehook is notice:  # the user's code may have set another one
            sys.unraisablehook = usual_hook


@contextmanager
def hangup_as_termination() -> Iterator[None]:
    """In this block, SIGHUP does what SIGTERM does, unless it is ignored or has a handler already."""
    if sys.platform == "win32" or signal.getsignal(signal.SIGHUP) != signal.SIG_DFL:
        yield
        return

    def pass_on(*_: Any) -> None:
        raise_termination()

    signal.signal(signal.SIGHUP, pass_on)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGHUP) is pass_on:
            signal.signal(signal.SIGHUP, signal.SIG_DFL)


def termination_ignored() -> AbstractContextManager[None]:
    """For a program that is ending already, as after Ctrl-C or a failure."""
    return _handling(shutdown_signals(), lambda *_: None)


@contextmanager
def _handling(numbers: Collection[int], handler: Callable[[int, object], None]) -> Iterator[None]:
    """Give these signals another handler in this block."""
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, usual in before.items():
            signal.signal(number, usual)


def ignore_interrupts() -> None:
    """For a process that another one ends: terminals send Ctrl-C to all processes of a command."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if sys.platform == "win32":
        signal.signal(signal.SIGBREAK, signal.SIG_IGN)


def terminate_only_by_parent(status: int = 128 + signal.SIGTERM) -> None:
    """For a child that has no other thread yet: ignore SIGHUP and SIGTERM, unless they come from its parent.

    systemd, Slurm and ``timeout`` signal all processes of a command. The parent may still need the child to save its
    work, and would wait forever for the rest of a message. ``status``: the child's exit status.
    """
    if sys.platform != "linux":
        return
    from multiprocessing import parent_process

    parent = parent_process()  # the system's parent may be a fork server
    assert parent is not None
    signal.pthread_sigmask(signal.SIG_BLOCK, shutdown_signals())

    def wait() -> None:
        while signal.sigwaitinfo(shutdown_signals()).si_pid != parent.pid:
            pass
        os._exit(status)

    threading.Thread(target=wait, daemon=True).start()


@contextmanager
def blocked(numbers: Collection[int]) -> Iterator[set[int]]:
    """Block signals in this thread, and in the processes that it starts. Yields those that were not blocked before."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield set(numbers) - before
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def interrupts_blocked() -> Iterator[None]:
    """Processes that start in this block ignore Ctrl-C, SIGTERM and SIGHUP, even while they import; not on Windows.

    This process handles those for them, although terminals, systemd and Slurm also send them to every process. It does
    so after the block, because a child that gets only a part of its arguments prints a traceback.
    """
    if sys.platform == "win32":
        yield
        return
    with interrupts_postponed():
        start_resource_tracker()
        with blocked({signal.SIGINT, *shutdown_signals()}):
            yield


def interrupts_postponed() -> AbstractContextManager[None]:
    """Ctrl-C, SIGTERM and SIGHUP are handled after this block."""
    return handled_afterwards({signal.SIGINT, *shutdown_signals()})


@contextmanager
def handled_afterwards(numbers: Collection[int]) -> Iterator[None]:
    """Postpone Python's handlers of these signals until the end of the block.

    Blocking them is not enough: any other thread receives them instead, and the main thread then runs the handler.
    """
    if threading.current_thread() is not threading.main_thread():  # no handler interrupts this one
        yield
        return
    heard: list[int] = []
    handled = [number for number in numbers if callable(signal.getsignal(number))]
    try:
        with _handling(handled, lambda number, _: heard.append(number)):
            yield
    finally:
        for number in heard:
            signal.raise_signal(number)


def start_resource_tracker() -> None:
    """Otherwise the first start of a process would do it, and unblock Ctrl-C and SIGTERM. Not for Windows."""
    from multiprocessing import resource_tracker

    with blocked({signal.SIGHUP}):  # the tracker ignores the other two by itself
        resource_tracker.ensure_running()
