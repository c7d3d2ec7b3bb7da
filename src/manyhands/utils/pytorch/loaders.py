"""Keeps the workers of a ``DataLoader`` alive until their script has ended. This works only on Linux.

systemd, Slurm and torchrun signal all processes at once. If a worker died, its script would fail before it could save.

A worker installs torch's own handler of SIGTERM, so it cannot ignore the signal, but only block it. It must do that
from its very start, because libraries start threads when they are imported, and any thread may get a signal. So
`protect` wraps the ``start`` of `multiprocessing`, and each new worker inherits the blocked signals.
"""

import os
import signal
import sys
import weakref
from collections.abc import Collection
from contextlib import suppress
from functools import cache, partial
from multiprocessing import active_children, forkserver, get_start_method
from multiprocessing.process import BaseProcess
from typing import Any

from manyhands.utils.attributes import overriding
from manyhands.utils.processes import output, signals
from manyhands.utils.processes.processes import end_with_parent

PATIENCE = 5.0
"""seconds for which a script waits for a worker that it has terminated, as in torch"""

_usual_start = BaseProcess.start
_earlier_workers: list[BaseProcess] = []
_has_earlier_server = False


@cache
def protect() -> None:
    """Protect all workers that start from now on. It cannot be undone, because a fork server keeps its signals."""
    global _usual_start, _has_earlier_server
    if sys.platform == "linux":
        _earlier_workers.extend(filter(_may_be_worker, active_children()))
        _has_earlier_server = bool(getattr(forkserver._forkserver, "_forkserver_pid", None))
        _usual_start, BaseProcess.start = BaseProcess.start, _start  # type: ignore[method-assign, assignment]


def has_come_too_late() -> bool:
    """Whether a worker runs that has started before `protect`, or a fork server, on which later workers depend."""
    return _has_earlier_server or any(worker in active_children() for worker in _earlier_workers)


def _is_worker(process: BaseProcess) -> bool:
    """Whether it belongs to a ``DataLoader`` of torch or of torchdata."""
    target = getattr(process, "_target", None)
    return getattr(target, "__name__", "") == "_worker_loop" and target.__module__.startswith("torch")


def _may_be_worker(process: BaseProcess) -> bool:
    """For a process that has started, and so has dropped its target."""
    return process.daemon and "PoolWorker" not in process.name


def _start(process: BaseProcess) -> None:
    method = getattr(process, "_start_method", None) or get_start_method()
    is_worker = _is_worker(process)  # a process that has started has dropped its target
    if not is_worker and method != "forkserver":  # any process may be the one that starts the fork server
        _usual_start(process)
        return
    if method != "fork":
        signals.start_resource_tracker()
    with (
        signals.blocked(signals.shutdown_signals()) as newly_blocked,
        overriding(process, run=partial(_run, process, newly_blocked)),
    ):
        _usual_start(process)
    if is_worker:
        handle = vars(process)["_popen"]  # multiprocessing also calls its method when the script ends
        handle.terminate = partial(_terminate, weakref.proxy(handle))


def _terminate(handle: Any) -> None:
    """A protected worker ends through a thread of Python, which cannot run while native code holds the GIL."""
    with suppress(ProcessLookupError):
        if handle.poll() is None:
            os.kill(handle.pid, signal.SIGTERM)
    if handle.wait(PATIENCE) is None:
        handle.kill()


def _run(process: BaseProcess, newly_blocked: Collection[int]) -> None:
    """In the new process."""
    if not _is_worker(process):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, newly_blocked)
        type(process).run(process)
        return
    signals.terminate_only_by_parent(status=0)  # as torch does, whose loader takes any other status for a failure
    end_with_parent()
    with output.dropped_if_lost():
        type(process).run(process)
