"""One host's time in a job: it runs the agent, says whom the job waits for, and leaves in order.

Nothing can interrupt a call to a store whose machine has vanished. So other threads make these calls, and the main
thread stays free for signals and deadlines.
"""

import logging
import os
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import RendezvousError

from manyhands.scripts.job import place
from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.job.store import JobStore, Roster
from manyhands.scripts.job.supervision import Cause, EndedElsewhere, TimedFailure, others_have_ended
from manyhands.scripts.launch.agent import HostAgent, ScriptFailure
from manyhands.scripts.launch.checks import HostChecks
from manyhands.scripts.launch.slow_link import SlowLinkWatch
from manyhands.scripts.stalls.watch import StallWatch
from manyhands.utils.processes import launcher, signals
from manyhands.utils.processes.threads import in_background
from manyhands.utils.terminal import terminal

NO_ANSWER = (DistError, RendezvousError, TimeoutError)
PERIOD, SHORT_PERIOD = 0.5, 0.1
"""seconds between two looks at the store: while the script runs, and before and after that"""
FAREWELL = 5.0
"""seconds to wait for each step of leaving"""
FIRST_PAUSE, LONGEST_PAUSE = 15.0, 300.0
"""seconds between two lines about the hosts that have arrived"""
SLOW_LINK = (
    "the link between the hosts is busy most of the time. If your script uses DDP, it can send far less without a "
    "change: give launch the option --strategy auto on all machines"
)


def describe(roster: Roster, hosts: range) -> str:
    """Whom the job waits for; empty if it waits for nobody."""
    members, missing = name_some(roster.members), hosts[0] - len(roster.members)
    if roster.is_finished:
        return ""
    if not roster.members:
        return "waiting for a host to join"
    if not roster.is_running and missing > 0:
        return f"waiting for {missing} more of {hosts[0]} hosts; here so far: {members}"
    if not roster.is_running:
        return f"starting in a few seconds; here so far: {members}"
    if roster.others and len(roster.members) == hosts[-1]:
        return f"the job is full; waiting for a free place: {name_some(roster.others)}"
    if roster.others:
        return f"restarting; waiting for the script to stop on {members}"
    return ""


class JobHost:
    """This machine in a job. ``timeout``: seconds without an answer after which the store counts as lost."""

    def __init__(self, settings: HostSettings, store: JobStore, timeout: float, say: Callable[[str], None]) -> None:
        self._settings, self._store, self._timeout, self._say = settings, store, timeout, say
        self._agent: HostAgent | None = None
        self._script = Future[None]()
        self._status = ""
        self._next_arrivals, self._pause = 0.0, FIRST_PAUSE
        if settings.supervision:  # its hosts come at once, unless one hangs
            self._next_arrivals = time.monotonic() + 2 * FIRST_PAUSE
        self._members: tuple[str, ...] = ()
        self._link_watch: SlowLinkWatch | None = None
        self._stall_watch = StallWatch(settings, store, say)
        self._checks: HostChecks | None = None
        self._other_failures: list[tuple[str, str, str]] = []
        """the addresses, messages and causes that are yet to be shown"""

    def run(self, checks: HostChecks | None) -> None:
        """Take part until the job has finished. Raises RunError if it fails, or goes on without this host.

        ``checks``: those that it has passed; None if it has only the store.
        """
        with self._stall_watch:
            self._take_part(checks)

    def _take_part(self, checks: HostChecks | None) -> None:
        self._checks = checks
        scratch = self._settings.supervision.scratch if self._settings.supervision else None
        with TemporaryDirectory(prefix="manyhands-launch-", dir=scratch, ignore_cleanup_errors=True) as folder:
            failure = "it was interrupted"
            try:
                if checks:
                    self._start(checks.arrival, Path(folder))
                self._watch()
                failure = ""
            except NO_ANSWER:
                failure = f"the store at {self._store.where} is lost: start the job again on all hosts"
                raise TimedFailure(failure, time.time(), Cause.LOST) from None
            except Exception as error:
                failure = str(error)
                raise
            finally:
                with signals.termination_ignored():
                    self._leave(failure)
                if self._agent and self._settings.supervision:
                    self._agent.check_for_refusal()
        if self._settings.has_store:
            self._wait_for_others()
            if reason := self._store.why_ended():
                raise EndedElsewhere(reason)

    def _start(self, arrival: int, folder: Path) -> None:
        if "LOGLEVEL" not in os.environ:  # torchrun's variable
            logging.disable(logging.ERROR)
        os.environ.update(self._settings.variables())
        if self._settings.processes > 1:
            os.environ.setdefault("OMP_NUM_THREADS", "1")  # as torchrun does
        self._agent = HostAgent(self._settings, self._store, folder, self._say)
        os.environ[place.FOLDER] = str(folder)
        if self._settings.is_replaceable:
            seniority = self._settings.supervision.role.place if self._settings.supervision else arrival
            os.environ[launcher.ARRIVAL] = f"{seniority} {self._settings.address}"
            os.environ[launcher.REFUSAL_FILE] = str(self._agent.refusal_file)
        if not (self._settings.strategy or self._settings.is_alone):
            self._watch_link(folder / "uses-manyhands")
        self._stall_watch.follow(arrival, folder)
        self._script = in_background(self._agent.run_script)

    def _watch_link(self, use_file: Path) -> None:
        """Let the host of rank 0 suggest a strategy, if the link is slow for a script that does not use manyhands."""
        os.environ[launcher.USE_FILE] = str(use_file)

        def peers() -> set[str]:
            members, address = self._members, self._settings.address
            if members[:1] != (address,) or use_file.exists():
                return set()
            return set(members) - {address}

        def suggest_strategy() -> None:
            if not use_file.exists():
                terminal.warn([SLOW_LINK], always=True)

        self._link_watch = SlowLinkWatch(peers, suggest_strategy)

    def _watch(self) -> None:
        roster = Roster()
        while not wait([self._script], PERIOD if roster.is_running else SHORT_PERIOD).done:
            news = in_background(partial(self._look, is_open=self._settings.restarts or not roster.is_running))
            events: list[Future[Any]] = [news, self._script]
            if self._script in wait(events, self._timeout, FIRST_COMPLETED).done:
                break
            roster, reason = news.result(timeout=0)
            if reason:
                wait([self._script], FAREWELL)  # the script may know more, and say it
                raise EndedElsewhere(reason)
            self._members = roster.members
            status = describe(roster, self._settings.hosts)
            if not self._agent:
                if roster.is_finished:
                    return
                status = status or f"the job runs on {name_some(roster.members)}"
            elif self._settings.is_alone or not (roster.has_this_process and roster.members):
                continue
            if roster.members and not roster.is_running:
                self._report_arrivals(status)
            else:
                self._report(status)
        self._script.result()

    def _look(self, *, is_open: bool) -> tuple[Roster, str]:
        """Return the hosts, and why the job has ended. ``is_open``: whether hosts may join."""
        roster = self._store.roster()
        if self._settings.has_store:
            self._store.publish_time()
        if is_open:
            if self._checks:
                self._checks.answer_newcomers()
            self._read_messages()
        if self._settings.restarts:
            self._show_other_failures()
        return roster, self._store.why_ended()

    def _read_messages(self) -> None:
        """A supervisor shows the output of all hosts. So only the first repeats warnings, and none repeats failures."""
        is_supervised = bool(self._settings.supervision)
        if (warnings := self._store.warnings.take_new()) and (self._settings.has_store or not is_supervised):
            terminal.warn(warnings, always=True)
        for address, pid, message, cause in self._store.failures.take_new():
            if (address, pid) != (self._settings.address, os.getpid()):
                self._other_failures.append((address, message, cause))

    def _show_other_failures(self, own_error: str = "") -> None:
        while self._other_failures:
            address, message, cause = self._other_failures.pop(0)
            if (cause or message) not in own_error and not self._settings.supervision:
                terminal.tell(terminal.one_line(f"manyhands: on {address}, {message}{cause}"), always=True)

    def _wait_for_other_failures(self) -> None:
        """This script may have failed because of another one, which takes longer to end."""
        deadline = time.monotonic() + FAREWELL / 2
        while len(self._other_failures) < len(self._members) - 1 and time.monotonic() < deadline:
            time.sleep(SHORT_PERIOD)
            self._read_messages()

    def _report(self, status: str) -> None:
        if status and status != self._status:
            self._say(status)
        self._status = status

    def _report_arrivals(self, status: str) -> None:
        """Report who is here, with ever longer pauses, so that many hosts do not take many lines."""
        if status != self._status and time.monotonic() >= self._next_arrivals:
            self._next_arrivals = time.monotonic() + self._pause
            self._pause = min(3 * self._pause, LONGEST_PAUSE)
            self._report(status)

    def _leave(self, failure: str) -> None:
        try:
            if self._agent:
                self._agent.stop()
        finally:
            if self._agent:
                wait([self._script], FAREWELL)
            with suppress(*NO_ANSWER):
                in_background(lambda: self._sign_off(failure)).result(FAREWELL)
            if self._link_watch:
                self._link_watch.close()
        if failure and self._settings.has_store:  # the others must read the reason, and may still have to save
            self._wait_for_others(self._settings.grace + FAREWELL)
            self._read_messages()
        self._show_other_failures(failure)

    def _sign_off(self, failure: str) -> None:
        settings, rounds = self._settings, self._agent.rounds if self._agent else None
        is_needed = settings.has_store or (rounds and rounds.current and not settings.is_elastic)
        if failure and is_needed:
            self._store.end(f"the host at {settings.address} has ended the job: {failure}")
        if self._checks:
            self._checks.leave()
        self._read_messages()
        if not settings.is_elastic and self._script.done() and isinstance(self._script.exception(), ScriptFailure):
            self._wait_for_other_failures()
        if rounds:
            rounds.depart()
            self._store.sign_off(settings.address)

    def _wait_for_others(self, seconds: float = inf) -> None:
        start = time.monotonic()
        while (roster := self._store.roster()).members or roster.others:
            waited = time.monotonic() - start
            if waited > seconds or others_have_ended.is_set():
                return
            if waited > 2 * FAREWELL:
                self._report(f"keeping the store for {name_some(roster.members + roster.others)}")
            time.sleep(SHORT_PERIOD)
