"""The life of a job under ``--ssh``: take the machines that answer, run an attempt, and repeat that after a loss."""

import time
from collections.abc import Callable, Sequence
from contextlib import closing

from manyhands.scripts.job.checkpoint_log import FileUse
from manyhands.scripts.job.project import JOBS
from manyhands.scripts.job.supervision import SAY_HOW, STABLE, Cause, Caution
from manyhands.scripts.ssh.attempt import JobAttempt
from manyhands.scripts.ssh.connection import KeeperConnection, News, SharedOutput
from manyhands.scripts.ssh.copying import Copier
from manyhands.scripts.ssh.job import SshJob
from manyhands.scripts.ssh.journal import Journal, names_of
from manyhands.scripts.ssh.machines import PAUSE, JobMachines
from manyhands.scripts.ssh.mirror import SHARD
from manyhands.scripts.ssh.record import JobRecord
from manyhands.scripts.ssh.restarts import AttemptEnding, Decision, RestartRule
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.processes import shell, signals
from manyhands.utils.terminal import terminal


class Supervisor:
    def __init__(self, job: SshJob, record: JobRecord, say: Callable[[str], None]) -> None:
        self._job, self._record, self._say = job, record, say
        self._news, self._output, self._journal = News(), SharedOutput(), Journal(job.command, say)
        self._machines = JobMachines(job, self._journal, record, self._news)
        self._seats = self._machines.seats
        self._rule = RestartRule(retries_errors=job.is_persistent)
        self._copier: Copier | None = None
        if job.original:
            self._copier = Copier(job.original, self._journal, self._news, trains_here=bool(job.here))
        self._first_processes = 0
        """of the first attempt in which the script has started; 0 until then"""
        self._is_eventful = False
        """whether a machine was lost"""

    def run(self) -> None:
        """Return when the job has succeeded. Raises UserError if it cannot start, and RunError if it fails."""
        if others := [host for host in self._job.hosts if host != self._job.here]:
            self._say(f"connecting to {names_of(others, most=4)}")
        else:
            self._journal.warn(f"{self._job.hosts[0].name} is this machine, so the job has no other host")
        if self._job.here:
            self._record.forget_deleted_checkpoints()
        if self._record.progress.has_begun:
            self._journal.say(f"this job has not finished last time. To begin anew, delete {self._record.folder}")
        try:
            self._repeat_attempts()
        except (UserError, RunError, KeyboardInterrupt) as error:
            self._journal.end_attempt(str(error) or "interrupted")
            self._journal.write(f"the job has ended: {str(error) or 'interrupted'}")
            self._finish(self._how_to_go_on())
            raise
        if problem := self._finish("the job has finished"):
            raise RunError(problem)
        self._record.clear()

    def _finish(self, outcome: str) -> str:
        """Return why the results have not come home; empty if they are here."""
        try:
            self._fetch_results()
            if self._copier and self._first_processes:
                self._copier.note_results(self._record.progress.checkpoints)
        except (UserError, RunError) as error:
            self._journal.warn(str(error))
            return str(error)
        finally:
            self._journal.sum_up(outcome, is_eventful=self._is_eventful)
        return ""

    def _repeat_attempts(self) -> None:
        while True:
            ending = self._run_attempt(self._machines.gather())
            self._journal.end_attempt(ending.message)
            if ending.cause == Cause.FINISHED:
                return
            can_spare_host = bool(ending.host and self._seats.can_spare(ending.host))
            decision = self._rule.decide(ending, can_spare_host=can_spare_host)
            if decision == Decision.END:
                raise RunError(ending.message)
            if self._lacks_way_to_resume and self._record.progress.has_trained and ending.cause != Cause.GROWING:
                raise RunError(
                    f"{ending.message}. The script is not restarted, because launch has seen no checkpoint of it. "
                    f"{SAY_HOW}"
                )
            if ending.host and decision == Decision.RESTART_WITHOUT_HOST:
                self._seats.bench(ending.host)
                terminal.warn([f"the job goes on without {ending.message}"], always=True)
            elif ending.cause != Cause.GROWING:
                terminal.warn([f"attempt {self._machines.attempts} has ended: {ending.message}"], always=True)

    # ---- one attempt

    @property
    def _must_show_that_it_resumes(self) -> bool:
        return self._job.restart_arguments is None and self._record.progress.is_at_risk

    @property
    def _lacks_way_to_resume(self) -> bool:
        """Whether the script cannot show that: it has no checkpoint that we see, or has not loaded it."""
        progress = self._record.progress
        return self._must_show_that_it_resumes and (progress.has_forgotten or not progress.checkpoints)

    def _run_attempt(self, connections: Sequence[KeeperConnection]) -> AttemptEnding:
        attempt = JobAttempt(self._job, connections, self._output, self._news, self._record)
        added_arguments: Sequence[str] = ()
        try:
            self._update_files(connections)
            if not attempt.is_over:
                added_arguments = self._arguments_for_restart()
                caution = self._caution(added_arguments)
                is_replaceable = self._machines.attempts > 1 or len(self._job.hosts) > self._job.counts[0]
                self._record.progress.begin_attempt()
                attempt.start(added_arguments, caution, is_replaceable=is_replaceable)
                self._watch(attempt)
                if lost := [other.host for other in connections if other.failure and other.failure.is_loss]:
                    self._journal.warn(f"lost {names_of(lost)}; stopping the script on the other machines")
        except KeyboardInterrupt:
            if connections[0].is_started:
                self._say("stopping all hosts; a second Ctrl-C kills the script")
            raise
        finally:
            with signals.termination_ignored():
                attempt.stop()
        ending = attempt.ending()._replace(has_saved=connections[0].is_started and self._record.progress.has_advanced)
        for connection in attempt.lost:
            self._is_eventful = True
            self._seats.note_loss(connection.host)
            if ending.cause == Cause.FINISHED:
                self._journal.warn(f"{connection.host.name} was lost at the end, but rank 0 has finished")
        if added_arguments and ending.cause == Cause.FAILED:
            self._record.progress.note_failed_resumption()
            return ending._replace(found_no_checkpoint=not self._record.progress.may_have_saved)
        return ending

    def _arguments_for_restart(self) -> Sequence[str]:
        """Return the arguments that make the script resume, and say how it will go on."""
        progress, arguments = self._record.progress, self._job.restart_arguments
        if arguments and progress.has_begun and progress.may_have_saved:
            self._journal.say(f"the script resumes with {shell.join(arguments)}")
            return arguments
        return ()

    def _caution(self, added_arguments: Sequence[str]) -> Caution:
        """Copies are kept until the user's word is borne out, because the script has opened an earlier save."""
        progress = self._record.progress
        if progress.has_own_checkpoints:
            return Caution.NONE
        if self._must_show_that_it_resumes:
            return Caution.MUST_RESUME
        if self._job.restart_arguments and not added_arguments:
            return Caution.KEEPS_COPIES
        return Caution.NONE if progress.has_loaded else Caution.TRUSTS

    def _update_files(self, connections: Sequence[KeeperConnection]) -> None:
        if not self._copier or not all(map(self._fetch, connections)):
            return
        if not self._first_processes:
            self._record.forget_deleted_checkpoints()
        if others := [connection for connection in connections if connection.host != self._job.here]:
            self._copier.update(others, self._record.progress.checkpoints)

    def _fetch(self, connection: KeeperConnection) -> bool:
        """Bring home the results of rank 0, or the shards of another host. Returns False if the host has ended."""
        assert self._copier
        host = connection.host
        is_first = host == self._seats.members[0]
        if host == self._job.here or not (is_first or host in self._machines.holders):
            return True
        if has_answered := self._copier.fetch(connection, self._record.progress.checkpoints, "" if is_first else SHARD):
            self._record.note(FileUse("fetched", host.destination))
        return has_answered

    def _watch(self, attempt: JobAttempt) -> None:
        """Return when the attempt is over, or should end to take in more machines."""
        self._news.wait_until(lambda: attempt.is_over or attempt.processes)
        if attempt.processes:
            self._check_size(attempt.processes)
        began = time.monotonic()

        def is_over() -> bool:
            if self._lacks_way_to_resume and self._job.is_persistent and time.monotonic() > began + STABLE:
                self._journal.warn_once(f"a fault would end this job, as launch has seen no checkpoint. {SAY_HOW}")
            return attempt.is_over

        while not attempt.is_over:
            self._news.wait_until(is_over, PAUSE)
            if not attempt.is_over and self._should_grow(attempt):
                return

    def _check_size(self, processes: int) -> None:
        """Raise RunError if a spare changes the number of ranks, although the user has not allowed a range."""
        count, most = len(self._seats.members), self._job.counts[-1]
        change = "That changes the total batch, unless your script divides a fixed one among its ranks"
        if count < most:
            self._journal.warn(f"the job runs on {count} of {most} machines. {change}")
        elif self._first_processes not in (0, processes):
            line = f"the job now has {processes} processes instead of {self._first_processes}. {change}"
            if len(self._job.counts) == 1 and not self._job.skips_checks:
                raise RunError(f"{line}. Use machines with equally many GPUs, or add --skip-checks")
            self._journal.warn(line)
        self._first_processes = self._first_processes or processes

    def _should_grow(self, attempt: JobAttempt) -> bool:
        """Call the absent machines. If one answers, wait for a moment at which a restart loses least."""
        newcomers = self._machines.newcomers(lambda: attempt.is_over)
        if not newcomers or attempt.is_over:
            return False
        progress = self._record.progress
        if self._must_show_that_it_resumes and not progress.has_loaded:
            self._journal.warn_once(f"{names_of(newcomers)} could join, but that needs a restart. {SAY_HOW}")
            return False
        if progress.is_at_risk:
            self._journal.warn_once(f"{names_of(newcomers)} can join after the script's next checkpoint")
            if not progress.checkpoints:
                return False
            saves = progress.finished_saves
            self._news.wait_until(lambda: attempt.is_over or progress.finished_saves > saves)
        self._journal.say(f"restarting to take in {names_of(newcomers)}")
        return True

    # ---- the end

    def _fetch_results(self) -> None:
        if not self._first_processes:
            return
        first = self._seats.members[0]
        if not self._job.original:
            if not self._job.here:
                self._journal.say(f"what the script has saved at rank 0 is on {first.name}")
            return
        hosts = [host for host in dict.fromkeys([first, *self._machines.holders]) if host != self._job.here]
        with closing(call := self._machines.call(hosts)):
            call.complete()
            fetched = [host for host in call.answering() if self._fetch(call.connections[host])]
        if absent := [host for host in hosts if host not in fetched]:
            raise RunError(
                f"no answer from {names_of(absent)}: results are in ~/{JOBS}/{self._job.original.name} there"
            )

    def _how_to_go_on(self) -> str:
        command = list(self._job.command)
        if self._lacks_way_to_resume:
            command.insert(2, "--restart-with=RESUME")
            return (
                f"to go on, replace RESUME with your script's argument for that, or with nothing: {shell.join(command)}"
            )
        return f"to go on, run: {shell.join(command)}"
