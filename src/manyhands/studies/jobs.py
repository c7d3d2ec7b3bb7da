"""Runs of a study side by side, each in a process of its own with its share of the cores.

The processes are copies of this one, so they share its data. What a run computes does not depend on its neighbours.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, closing, suppress
from math import nan
from multiprocessing.connection import Connection
from queue import Empty, SimpleQueue
from typing import Any

import torch

from manyhands.trainer.callback import Callback, Observer, Row, RunProgress, as_callback
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError
from manyhands.utils.machine.cores import available_cores, own_cores
from manyhands.utils.machine.machine_memory import free_memory
from manyhands.utils.processes.signals import interrupts_postponed, no_interrupt_lost
from manyhands.utils.pytorch.forks import fork, forking_undisturbed, interrupt, portable, stand_apart, why_no_fork
from manyhands.utils.terminal import terminal

MEMORY = 2**30
"""bytes that should be free for each run"""
PAUSE = 0.3
"""seconds between two reports of a run's progress"""
PATIENCE = 1.0
"""seconds after Ctrl-C until the user learns why the runs have not stopped yet"""
NAP = 0.1
"""seconds that the main thread waits at a time"""

Run = Callable[[Observer | None], None]
"""trains, and shows the progress to an observer"""


def count_jobs(runs: int, wanted: int | None) -> int:
    """How many runs to compute side by side: as many as ``wanted``, or else one per core if the memory allows it."""
    if why := why_no_fork():
        if min(runs, wanted or 1) > 1:
            terminal.warn([f"--jobs {wanted} has no effect, because {why}: the runs come one after another"])
        return 1
    return max(1, min(runs, wanted or min(available_cores(), free_memory() // MEMORY)))


def side_by_side(
    runs: Sequence[Run],
    jobs: int,
    shown: Sequence[Callable[[], AbstractContextManager[Observer | None]]],
    when_idle: Callable[[], None] = lambda: None,
) -> None:
    """Compute all runs, so many at a time; ``shown`` has a function for each that gives its observer while it lasts.

    This process calls ``when_idle`` as soon as a core has no run left, while the others compute their last ones.

    Ctrl-C interrupts all runs, so that each saves what it has. If the process of a run dies, that run raises RunError
    inside ``shown``, and the other processes go on.
    """
    cores = own_cores()
    helpers: list[_Helper] = []
    futures: list[Future[None]] = []
    waiting = deque(range(len(runs)))

    def keep_busy(helper: _Helper) -> None:
        while helper.lives:
            try:
                place = waiting.popleft()
            except IndexError:
                return
            with shown[place]() as observer:
                helper.run(place, observer)

    with no_interrupt_lost(), ThreadPoolExecutor(jobs) as pool:
        try:
            with forking_undisturbed():
                for place in range(jobs):
                    helpers.append(_Helper(runs, cores[place::jobs] or cores, helpers))
            with interrupts_postponed():  # `_stop` must know of every run that has begun
                futures = [pool.submit(keep_busy, helper) for helper in helpers]
            _wait_for_any(futures).result()
            when_idle()
            for future in futures:
                _wait_for_any([future]).result()
        except BaseException:
            waiting.clear()
            _stop(helpers, futures)
            raise
        finally:
            with interrupts_postponed():  # Python would not exit while a helper's pipe is open
                pool.shutdown()
                for helper in helpers:
                    helper.close()
    if waiting:
        raise RunError("all processes were ended, perhaps for lack of memory; run the same command again to continue")


def _stop(helpers: "Sequence[_Helper]", futures: Sequence[Future[None]]) -> None:
    """Interrupt the runs, and wait while they reach a checkpoint. Another Ctrl-C is passed on, and ends that wait."""
    while True:
        with suppress(KeyboardInterrupt):
            for helper in helpers:
                helper.interrupt()
            if wait(futures, PATIENCE).not_done:
                terminal.tell("the runs stop after their next checkpoint; press Ctrl-C again to stop without it")
                for future in futures:
                    _wait_for_any([future])
            return


def _wait_for_any(futures: Sequence[Future[None]]) -> Future[None]:
    """Return the first that ends. Wait in naps, because a signal that comes just before a wait does not end it."""
    ended = SimpleQueue[Future[None]]()  # unlike `wait`, it holds no lock if it is interrupted
    for future in futures:
        future.add_done_callback(ended.put)
    while True:
        with suppress(Empty):
            return ended.get(timeout=NAP)


class _Helper:
    """A process that trains one run after another. ``others``: those that were started before."""

    def __init__(self, runs: Sequence[Run], cores: Sequence[int], others: "Sequence[_Helper]") -> None:
        self._pipe: Connection
        pipes = [other._pipe for other in others]
        self._process, self._pipe = fork(_serve, runs, cores, others=pipes)
        self.lives = True

    def run(self, place: int, observer: Observer | None) -> None:
        """Train a run, and pass on what it tells its observer."""
        callback, now = as_callback(observer), RunProgress(nan)
        with suppress(OSError):  # if the process has died while it was idle, there is no answer either
            self._pipe.send(place)
        while True:
            try:
                kind, content = self._pipe.recv()
            except EOFError, OSError:
                self.lives = False
                raise RunError("its process was ended, perhaps for lack of memory") from None
            if kind == "progress":
                now = content
            elif kind == "start":
                callback.on_start(content[0], resumed=content[1])
            elif kind == "train_begin":
                callback.on_train_begin(content, lambda: now)  # noqa: B023 - it must see the newest progress
            elif kind == "evaluation":
                callback.on_evaluation(content)
            elif kind == "poor_result":
                callback.on_poor_result(content)
            elif kind == "end":
                if content is not None:
                    raise content
                return

    def interrupt(self) -> None:
        """Interrupt the helper's process, as Ctrl-C does."""
        interrupt(self._process)

    def close(self) -> None:
        self._pipe.close()
        self._process.join()


class _Teller(Callback):
    """The callback in the process of a run: sends its events to the process that shows them."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe, self._lock, self._over = pipe, threading.Lock(), threading.Event()

    def tell(self, kind: str, content: Any) -> None:
        with self._lock:
            self._pipe.send((kind, content))

    def on_start(self, record: Json, *, resumed: bool) -> None:
        self.tell("start", (record, resumed))

    def on_evaluation(self, row: Row) -> None:
        self.tell("evaluation", row)

    def on_poor_result(self, warning: str) -> None:
        self.tell("poor_result", warning)

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        self.tell("train_begin", record)
        threading.Thread(target=self._report, args=(progress,), daemon=True).start()

    def _report(self, progress: Callable[[], RunProgress]) -> None:
        while not self._over.wait(PAUSE):
            try:
                self.tell("progress", progress())
            except OSError:  # nobody watches any more, so the command has died
                interrupt()
                return

    def close(self) -> None:
        """Stop reporting the progress."""
        self._over.set()


def _serve(pipe: Connection, runs: Sequence[Run], cores: Sequence[int]) -> None:
    """Train the runs whose numbers arrive, until the other end is closed."""
    torch.set_num_threads(1)  # a copy that uses several hangs if this process has done so before
    with terminal.silenced(), suppress(EOFError, ConnectionError, KeyboardInterrupt):
        stand_apart(cores)
        while True:
            place = pipe.recv()
            teller = _Teller(pipe)
            error: BaseException | None = None
            try:
                with closing(teller), no_interrupt_lost():
                    runs[place](teller)
            except (Exception, KeyboardInterrupt) as raised:
                error = raised
            with suppress(OSError):
                teller.tell("end", portable(error))
