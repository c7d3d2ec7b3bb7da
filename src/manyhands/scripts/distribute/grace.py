"""Turns SIGTERM or SIGHUP on any host into a step after which all ranks save.

When a rank hears of the signal, it proposes its next step, and does not go beyond it before it knows the proposals of
all others. The latest one counts. Proposals travel with the heartbeats, so ordinary steps send nothing for this, and a
rank that waits in an exchange answers too.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import FrameType
from typing import NoReturn

from manyhands.clusters.processes.peers import LAST_CALL, NAP, Peers
from manyhands.utils.processes import launcher, output, signals
from manyhands.utils.pytorch import loaders
from manyhands.utils.terminal.notices import inform, notify

EXIT_STATUS = 128 + signals.TERMINATION
"""the usual exit status after the signal"""
LOADER_TOO_EARLY = (
    "a DataLoader has started its workers before the run, so a shutdown would end them before the script can save: "
    f"start them later, or set {launcher.PROTECT_LOADERS}=1 and import manyhands before they start"
)


class Grace:
    """Catches SIGTERM until `close`, and ends the process ``seconds`` after it at the latest.

    ``on_expiry`` is called before that, in another thread. ``peers``: None if the ``world`` has only this rank.
    """

    def __init__(self, seconds: float, peers: Peers | None, world: int, on_expiry: Callable[[], None]) -> None:
        self._seconds, self._peers, self._world, self._on_expiry = seconds, peers, world, on_expiry
        self._process, self._lock, self._closed = os.getpid(), threading.Lock(), threading.Event()
        self._is_signalled = self._has_expired = False
        self._steps = 0
        """that have ended in this process, of all its models"""
        self._proposal: int | None = None
        self.is_due = False
        """whether the ranks have reached the step on which they have agreed"""
        self._usual = signals.termination_handler()
        signals.handle_termination(self._catch)
        self._precautions = ExitStack()
        self._precautions.enter_context(signals.hangup_as_termination())
        self._precautions.enter_context(output.dropped_if_lost())
        if loaders.has_come_too_late():
            notify(LOADER_TOO_EARLY)
        threading.Thread(target=self._watch, name="manyhands grace", daemon=True).start()

    def close(self) -> None:
        """Give the signal back to the script. If it has come already, its time keeps running."""
        self._closed.set()
        with suppress(ValueError):  # in another thread; then `_catch` passes the signal on
            if signals.termination_handler() == self._catch:
                signals.handle_termination(self._usual)
            if not self._is_signalled:
                self._precautions.close()

    def after_step(self) -> None:
        """Count a step whose exchange has ended, and set `is_due` if the ranks have agreed on this one."""
        if self._has_heard:
            self._propose()
        with self._lock:
            self._steps += 1
            proposal = self._proposal
        if proposal is None or self.is_due:
            return
        while self._peers and len(self._peers.last_steps) < self._world - 1:
            if self._peers.why_ended(NAP / 10) or self._peers.gone:
                return  # the next step raises the reason
        self.is_due = self._steps >= max([proposal, *(self._peers.last_steps.values() if self._peers else ())])

    def end_process(self) -> NoReturn:
        """Do what the signal would have done without us. A launcher takes the status 0 for a finished job."""
        signals.handle_termination(self._usual)
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, RuntimeError, ValueError):
                stream.flush()
        signals.raise_termination()
        raise SystemExit(EXIT_STATUS)

    @property
    def _has_heard(self) -> bool:
        return self._is_signalled or bool(self._peers and self._peers.last_steps)

    def _catch(self, number: int, frame: FrameType | None) -> None:
        is_in_fork = os.getpid() != self._process
        if self._has_expired or self._closed.is_set() or is_in_fork:
            self.end_process()
        self._is_signalled = True

    def _propose(self) -> None:
        with self._lock:
            self._proposal = self._proposal or self._steps + 1
            if self._peers:
                self._peers.last_step = self._proposal

    def _watch(self) -> None:
        while not self._has_heard:
            if self._closed.wait(NAP) and not self._is_signalled:
                return
        self._propose()
        where = "" if self._is_signalled else " on another rank"
        inform(f"SIGTERM{where}: the run has {self._seconds:g} s to save")
        time.sleep(self._seconds)
        if self._closed.is_set() and not self._is_signalled:  # the training was over anyway
            return
        notify(f"the {self._seconds:g} s of `grace` are over, so the process ends; the last complete checkpoint stands")
        self._on_expiry()
        self._has_expired = True
        signals.raise_termination()
        time.sleep(LAST_CALL)
        os._exit(EXIT_STATUS)  # the main thread is in a wait, where Python handles no signal
