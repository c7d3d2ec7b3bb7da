"""Gathers the machines for each attempt, and notices those that return."""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from math import inf

from manyhands.scripts.ssh.connection import KeeperConnection, News
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.job import SshJob
from manyhands.scripts.ssh.journal import Journal, names_of
from manyhands.scripts.ssh.record import JobRecord
from manyhands.scripts.ssh.roll_call import (
    RollCall,
    describe_obstacles,
    order_for_others,
    refuse_stale_code,
    warnings_about,
)
from manyhands.scripts.ssh.seats import Seats
from manyhands.utils.config.units import format_seconds
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal import terminal

PAUSE, REST = 10.0, 180.0
"""seconds between two calls to a machine that does not answer, and to one that has refused"""
REBOOT = 5
"""times ``--timeout`` for which a job without ``--hosts`` waits for a machine"""


class JobMachines:
    def __init__(self, job: SshJob, journal: Journal, record: JobRecord, news: News) -> None:
        self._job, self._journal, self._record, self._news = job, journal, record, news
        self._checksums = {} if job.original else job.project.checksums()
        self._order = order_for_others(job, self._checksums)
        self._resting_until: dict[SshHost, float] = {}
        self.seats = Seats(job.hosts, job.counts)
        self.attempts = 0
        """the number of those that have begun"""

    @property
    def leader(self) -> SshHost | None:
        """The host on which rank 0 has last run, unless the user no longer names it."""
        return next((host for host in self._job.hosts if host.destination == self._record.leader), None)

    @property
    def holders(self) -> list[SshHost]:
        """The hosts that alone have a shard of a checkpoint."""
        return [host for host in self._job.hosts if host.destination in self._record.holders and self._job.original]

    @property
    def needed(self) -> list[SshHost]:
        """The hosts that have the job's progress. With a spare in their place, it might resume from older shards."""
        return [self.leader, *self.holders] if self.leader else self.holders

    def call(self, hosts: Sequence[SshHost]) -> RollCall:
        rested = [host for host in hosts if self._resting_until.get(host, -inf) < time.monotonic()]
        order = self._order._replace(last_save=self._record.progress.last_save)
        return RollCall(self._job, rested, order, self.attempts + 1, self._news)

    def gather(self) -> list[KeeperConnection]:
        """Wait for enough machines, and return them in the order of their ranks.

        Raises UserError if the first attempt lacks any, and RunError if a later one has waited too long.
        """
        limit = inf if self._job.is_persistent else REBOOT * self._job.client.timeout
        deadline, told = time.monotonic() + limit, ""
        while True:
            candidates = sorted(self.seats.candidates(), key=lambda host: host not in self.needed)
            call, chosen = self.call(candidates), list[SshHost]()
            try:
                if chosen := self._choose(call):
                    return self._seat(call, chosen)
                missing = self._describe_missing(call)
            finally:
                call.close(keeping=chosen)
            if time.monotonic() > deadline:
                raise RunError(f"after {format_seconds(limit)}, the job still lacks {missing}")
            if missing != told:
                until = "you press Ctrl-C" if limit == inf else f"{format_seconds(limit)} have passed"
                self._journal.warn(f"until {until}, the job waits for {missing}")
            told = missing
            time.sleep(PAUSE)

    def newcomers(self, gives_up: Callable[[], bool]) -> list[SshHost]:
        """Return the absent machines that answer now, if the job has room for more."""
        with closing(call := self.call(self.seats.absent())):
            call.complete(gives_up)
            self._note_obstacles(call)
            return call.answering()

    def _choose(self, call: RollCall) -> list[SshHost]:
        """Return none if too few answer. Only the first attempt waits for all, so that the user learns of obstacles."""

        def choice() -> list[SshHost]:
            chosen = self.seats.choose(call.answering(), partial(self._may_lead, call))
            return chosen if set(self.holders) <= set(chosen) else []

        call.complete(lambda: self.attempts > 0 and len(choice()) == self._job.counts[-1])
        chosen = choice()
        is_too_few = len(call.answering()) < self._job.counts[0]
        if not chosen and not self.attempts and (is_too_few or self._job.here in call.obstacles()):
            *lines, last_line = describe_obstacles(call.obstacles())
            for line in lines:
                terminal.tell(terminal.one_line(f"manyhands: error: {line}"), always=True)
            raise UserError(last_line)
        if not (self.attempts or self._job.here or self._job.skips_checks):
            refuse_stale_code([call.connections[host] for host in chosen], self._job, self._checksums)
        self._note_obstacles(call)
        return chosen

    def _may_lead(self, call: RollCall, host: SshHost) -> bool:
        """Rank 0 stays on the machine that has its checkpoints."""
        if self._job.here:
            return host == self._job.here
        facts, has_begun = call.connections[host].facts, self._record.progress.has_begun
        return not has_begun or self.leader in (None, host) or bool(facts and facts.has_last_save)

    def _note_obstacles(self, call: RollCall) -> None:
        """Name all at the start. Later, it is no news that a lost machine does not answer."""
        obstacles = call.obstacles()
        refusals = {host: obstacle for host, obstacle in obstacles.items() if not obstacle.may_pass}
        for line in describe_obstacles(refusals if self.attempts else obstacles):
            self._journal.warn_once(f"the job does without {line}")
        for host in obstacles:
            self.seats.note_loss(host)
        self._resting_until.update(dict.fromkeys(refusals, time.monotonic() + REST))

    def _seat(self, call: RollCall, chosen: Sequence[SshHost]) -> list[KeeperConnection]:
        self.attempts += 1
        self.seats.seat(chosen)
        self._journal.begin_attempt(self.attempts, chosen, [host for host in call.answering() if host not in chosen])
        connections = [call.connections[host] for host in chosen]
        for warning in warnings_about(connections, self._job, self._checksums):
            self._journal.warn_once(warning)
        return connections

    def _describe_missing(self, call: RollCall) -> str:
        answering = call.answering()
        silent = [host for host in self._job.hosts if host not in answering]
        lacking = self._job.counts[0] - len(answering)
        if lacking <= 0:
            absent = [host for host in self.needed if host not in answering] or self.holders
            return f"{names_of(absent)}, where the checkpoints are"
        return names_of(silent) if lacking == len(silent) else f"{lacking} of {names_of(silent)}"
