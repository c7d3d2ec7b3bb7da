"""Runs code that may hang, crash or fill the memory, each job in a process of its own. This is no sandbox."""

import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psutil

from manyhands.utils.machine.machine_memory import used_memory
from manyhands.utils.processes.processes import adopt_orphans, cause_of_end, end_with_parent, fork_context
from manyhands.utils.pytorch.forks import why_no_fork

Work = Callable[[Any, Callable[[float], None]], Iterator[Any]]
"""gets a job, and a function that sets the seconds which it may take from now on. It yields its results so far"""
_TICK = 0.2
"""the seconds between two looks at a process"""
_START = 600.0
"""the seconds that a process has until it sets its own limit"""


class JobEnd(NamedTuple):
    job: Any
    result: Any
    """the last one that the work has yielded, or None"""
    problem: str
    """why the work has not reached its end; empty if it has"""


def run_confined(work: Work, jobs: Sequence[Any], *, at_once: int, most_bytes: float) -> Iterator[JobEnd]:
    """Do each job in a new process without input or output, and yield how each one ends.

    A job is killed if one of its processes holds ``most_bytes`` more than the first had at its start, or if its time is
    up. Only the time counts in which its processes compute or all wait, so other programs cannot use it up. No process
    of a job outlives it.
    """
    waiting, running = deque(jobs), list[_ConfinedJob]()
    try:
        while waiting or running:
            if waiting and len(running) < at_once:
                running.append(_ConfinedJob(work, waiting.popleft(), most_bytes))
                continue
            time.sleep(_TICK)
            for job in list(running):
                if end := job.look():
                    job.kill()
                    running.remove(job)
                    yield end
    finally:
        for job in running:
            job.kill()


class _ConfinedJob:
    def __init__(self, work: Work, job: Any, most_bytes: float) -> None:
        self._job, self._most_bytes, self._first_bytes = job, most_bytes, inf
        self._result: Any = None
        self._is_done, self._seconds_left = False, _START
        context: Any = get_context("spawn") if why_no_fork() else fork_context()
        self._pipe, far = context.Pipe(duplex=False)
        self._process = context.Process(target=_serve, args=(work, job, far))
        with far:
            self._process.start()
        self._root = psutil.Process(self._process.pid)
        self._seconds = {self._root: 0.0}
        """the processor time of each process that the job has had"""

    def look(self) -> JobEnd | None:
        """Return the end of the job, if it has come."""
        status = self._process.exitcode  # first, so that no last message is missed
        self._listen()
        if self._is_done:
            problem = ""
        elif status is not None:
            problem = f"its process ends early ({cause_of_end(status)})"
        elif self._measure() > self._first_bytes + self._most_bytes:
            problem = f"it needs more than {self._most_bytes / 1e9:g} GB of memory"
        elif self._seconds_left < 0:
            problem = "it takes too long, perhaps in a loop that never ends"
        else:
            return None
        return JobEnd(self._job, self._result, problem)

    def _listen(self) -> None:
        with suppress(EOFError, OSError):
            while self._pipe.poll():
                match self._pipe.recv():
                    case "seconds", seconds:
                        self._seconds_left = seconds
                    case "bytes", first_bytes:
                        self._first_bytes = first_bytes
                    case "result", result:
                        self._result = result
                    case "done":
                        self._is_done = True

    def _measure(self) -> int:
        """Charge the time since the last look, and return the bytes of the largest process."""
        computed, largest = 0.0, 0
        for process in self._family():
            with suppress(psutil.Error):
                seconds = sum(process.cpu_times()[:2])
                computed += seconds - self._seconds.get(process, 0.0)
                self._seconds[process] = seconds
                largest = max(largest, process.memory_info().rss)
        self._seconds_left -= computed or _TICK
        return largest

    def _family(self) -> list[psutil.Process]:
        with suppress(psutil.Error):
            return [self._root, *self._root.children(recursive=True)]
        return []

    def kill(self) -> None:
        """Kill all its processes, also those whose parent has ended."""
        processes = {*self._family(), *self._seconds}
        if sys.platform != "win32":
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
        for process in processes:
            with suppress(psutil.Error):
                process.kill()
        self._process.join()
        self._pipe.close()


def _serve(work: Work, job: Any, pipe: Connection) -> None:
    if sys.platform != "win32":
        os.setsid()
    adopt_orphans()
    end_with_parent()
    pipe.send(("bytes", used_memory()))  # less than its parent has: a fork has yet to touch the pages of libraries
    with open(os.devnull, "w+", encoding="utf-8", errors="replace") as nothing:
        for descriptor in range(3):
            os.dup2(nothing.fileno(), descriptor)
        sys.stdin = sys.stdout = sys.stderr = nothing
        for result in work(job, lambda seconds: pipe.send(("seconds", seconds))):
            pipe.send(("result", result))
        pipe.send("done")
        time.sleep(_START)  # while this process lives, its children can be found
