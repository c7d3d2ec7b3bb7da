"""Finds out whether a script hangs after its run has ended at another rank.

Gloo and NCCL do not notice that a host has vanished or has left the run. But a script that is not waiting for
it may be saving its work, and must be left alone.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from math import inf
from types import FrameType

import torch
import torch.distributed as dist

from manyhands.clusters.processes.heartbeat import beat_of
from manyhands.clusters.processes.peers import LAST_CALL, NAP
from manyhands.clusters.processes.shared.group import shared_group

UNUSED_TAG = 2**30
WAITING = ("manyhands.clusters.processes", "manyhands.scripts.distribute.job", "torch.distributed.distributed_c10d")
"""the modules in which a thread stands still only to wait for other ranks"""
WAITING_OR_COMPUTING = ("torch.autograd", "torch.distributed.fsdp", "torch.distributed.tensor", "torch.nn.parallel")


class Watchdog:
    """Calls ``on_hang`` whenever the watched ``thread`` stands still in communication.

    Where it might be computing instead, it must stand still for ``timeout`` seconds.
    """

    def __init__(self, thread: Callable[[], int], timeout: float, on_hang: Callable[[], None]) -> None:
        self._thread, self._timeout, self._on_hang = thread, timeout, on_hang
        self._stopped = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="manyhands watchdog", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _watch(self) -> None:
        last_place, since = None, 0.0
        while not self._stopped.wait(NAP):
            thread = self._thread()
            if (frame := sys._current_frames().get(thread)) is None:
                continue
            if (place := (frame, frame.f_lasti)) != last_place:
                last_place, since = place, time.monotonic()
            elif time.monotonic() - since > self._patience(thread, frame):
                last_place = None
                self._on_hang()

    def _patience(self, thread: int, innermost: FrameType) -> float:
        """The seconds for which a thread may stand still in this frame."""
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(innermost))
        module = next((name for name in modules if name.partition(".")[0] not in sys.stdlib_module_names), "")
        beat = beat_of(thread)
        if beat.nccl or module.startswith(WAITING):
            return LAST_CALL
        if module.startswith(WAITING_OR_COMPUTING):
            return LAST_CALL if beat.number else self._timeout
        return inf


def break_waits(group: dist.ProcessGroup | None) -> None:
    """Let all operations of a Gloo group raise an error. Gloo has no call for that, but does it after any timeout."""
    if group is None:
        return
    if shared := shared_group(group):
        shared.segment.break_waits()
    for peer in set(range(group.size())) - {group.rank()}:
        with suppress(RuntimeError, ValueError):
            room = torch.empty(1, dtype=torch.float32, device="cpu")
            group.recv([room], peer, UNUSED_TAG).wait(timedelta(milliseconds=1))
