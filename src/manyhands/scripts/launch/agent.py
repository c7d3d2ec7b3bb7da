"""torchrun's agent, which starts the script on one host, and restarts it when the hosts change.

It differs from the command ``torchrun`` where that has no option: a script gets more than 30 seconds to save before a
restart, the ranks' own store needs the job's key, and a host that gives up does not end the job for the others.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Any

from torch._C._distributed_c10d import Store
from torch.distributed import DistStoreError
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import SubprocessContext
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousInfo
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import (
    DynamicRendezvousHandler,
    RendezvousSettings,
    RendezvousTimeout,
    _BackendRendezvousStateHolder,
    _DistributedRendezvousOpExecutor,
)

from manyhands.scripts.job import last_words
from manyhands.scripts.job.descriptions import describe_hosts
from manyhands.scripts.job.gate import Entrance
from manyhands.scripts.job.place import HOST_SIZES, check_for_stop
from manyhands.scripts.job.settings import JOIN_TIMEOUT, LAST_CALL, HostSettings
from manyhands.scripts.job.store import (
    BEGUN,
    HEARTBEAT_LIFE,
    JOB,
    JobStore,
    LocalTimeBackend,
    PlacedNode,
    in_order_of_ranks,
    listen,
    serve,
)
from manyhands.scripts.job.supervision import STABLE, Cause, Caution, TimedFailure
from manyhands.scripts.launch.checkpoint_watch import CheckpointWatch
from manyhands.scripts.launch.running_saves import wait_for_saves
from manyhands.scripts.stalls.state import forget_states
from manyhands.utils.errors import RunError
from manyhands.utils.machine import network
from manyhands.utils.processes import signals
from manyhands.utils.processes.processes import cause_of_end, end_with_children
from manyhands.utils.terminal import terminal

ATTEMPTS = 3
"""a host gives up if its script fails so often in a row, among the same hosts"""


class ScriptFailure(TimedFailure):
    """This host's script has ended with an error."""


class _StoppableBackend(LocalTimeBackend):
    """torchrun reads the state at least once a second while it waits, so this is where a wait can end."""

    is_stopped = False

    def get_state(self) -> tuple[bytes, Any] | None:
        if self.is_stopped:
            raise RendezvousClosedError
        return super().get_state()


class _PlacingExecutor(_DistributedRendezvousOpExecutor):
    """torchrun would number the hosts by their addresses alone."""

    def _mark_rendezvous_complete(self) -> None:
        super()._mark_rendezvous_complete()
        ranks = self._state.participants
        ranks.update({node: rank for rank, node in enumerate(in_order_of_ranks(ranks))})


class _Rounds(DynamicRendezvousHandler):
    """The meetings of the agents: one before each start of the script."""

    current: RendezvousInfo | None = None
    entrance: Entrance | None = None
    """to the store of the ranks; None if the host with rank 0 serves an open one"""
    restarts = True
    """whether the script may start again, so that hosts may meet again"""
    _store_of_ranks: Store | None = None

    @classmethod
    def of_host(cls, host: HostSettings, store: Store, backend: LocalTimeBackend) -> "_Rounds":
        node = cls._node_desc_generator.generate(host.address)
        place = host.supervision.role.place if host.supervision else host.agent.node_rank
        if place is not None:
            node = PlacedNode(node.addr, node.pid, node.local_id, place)
        timeout = RendezvousTimeout(join=timedelta(seconds=JOIN_TIMEOUT), last_call=timedelta(seconds=LAST_CALL))
        run_id = host.agent.run_id or JOB
        settings = RendezvousSettings(run_id, host.hosts[0], host.hosts[-1], timeout, HEARTBEAT_LIFE / 3, 3)
        rounds = cls(node, settings, backend.name, store, _BackendRendezvousStateHolder(backend, settings))
        rounds._op_executor = _PlacingExecutor(node, rounds._state_holder, settings)
        rounds.restarts = host.restarts
        return rounds

    @property
    def use_agent_store(self) -> bool:
        """Whatever torchrun's variables say, because a store that rank 0 serves itself has no key."""
        return True

    @property
    def members(self) -> list[tuple[str, int]]:
        """The address and the process number of each agent, in the order of their ranks."""
        return [(node.addr, node.pid) for node in in_order_of_ranks(self._state_holder.state.participants)]

    def next_rendezvous(self) -> RendezvousInfo:
        self.current = info = super().next_rendezvous()
        if info.world_size < self.settings.min_nodes:  # torchrun would start all the same
            raise RunError(
                f"only {info.world_size} of {self.settings.min_nodes} hosts are left, because the others have fallen "
                "silent, or their clocks are wrong: start the job again"
            )
        master = info.bootstrap_store_info
        assert master
        if self.entrance:
            self.entrance.store_number = self._state_holder.state.round + 1
        elif info.rank == 0:
            self._store_of_ranks = serve(listen(master.master_addr, master.master_port))
        return info

    def num_nodes_waiting(self) -> int:
        """Above 0 if the script must restart. It may be waiting for a host that has left before it could connect."""
        assert self.current
        if not self.restarts:
            return 0
        changes = super().num_nodes_waiting() + self.current.store.add("departures", 0)
        if changes and self.is_closed():  # another host has finished, so this one's script is about to
            return 0
        return changes

    def depart(self) -> None:
        """Make the other hosts restart, unless the job has finished: their cached state may not show that yet."""
        self._stop_heartbeats()
        if self.current and not self._state_holder.state.closed:
            self.current.store.add("departures", 1)


class HostAgent(LocalElasticAgent):
    """Runs the script in one thread, while another one may `stop` it. ``folder``: for temporary files."""

    def __init__(self, settings: HostSettings, job: JobStore, folder: Path, say: Callable[[str], None]) -> None:
        self._settings, self._say, self.refusal_file = settings, say, folder / "refusal"
        self._job, self._folder = job, folder
        store = job.new_connection()
        self._backend = _StoppableBackend(store, job.clock_lead)
        self.rounds = _Rounds.of_host(settings, store, self._backend)
        options = settings.agent
        program, *arguments = settings.command if options.is_program else [sys.executable, "-u", *settings.command]
        usual_restarts = 10**6 if settings.is_elastic else 0
        spec = WorkerSpec(
            local_world_size=settings.processes,
            entrypoint=program,
            args=tuple(word.replace("$$", "$$$$") for word in arguments),  # torchrun reads $$ as $
            rdzv_handler=self.rounds,
            max_restarts=usual_restarts if options.max_restarts is None else options.max_restarts,
            local_addr=settings.address,
            **options.for_worker_spec(),
        )
        if options.port_of_ranks or not settings.has_open_store:
            self.rounds.entrance = job.new_entrance(options.port_of_ranks)
            spec.master_addr, spec.master_port = network.LOOPBACK, self.rounds.entrance.port
        # No agent needs to wait at the end, because the store stays until the last host has signed off.
        prefix = options.flags.get("--log-line-prefix-template")
        super().__init__(spec, options.logs(folder), exit_barrier_timeout=0.1, log_line_prefix_template=prefix)
        self._lock = threading.RLock()
        """for the script's processes"""
        self._members: list[tuple[str, int]] = []
        self._failures, self._attempts, self._started = 0, ATTEMPTS, 0.0
        self._watch = CheckpointWatch(settings, folder, say)
        self._is_at_risk = False

    def run_script(self) -> None:
        """Returns when the script has succeeded; raises RunError if this host gives up."""
        with suppress(RendezvousClosedError):
            if (result := self.run()) and not result.is_failed():
                self.rounds.shutdown()
                return
        raise RunError("the job has finished without this host")

    def stop(self) -> None:
        """Ask the script to end, and wait for that. Ctrl-C ends the waiting, and kills the script."""
        try:
            with self._lock:
                self._shutdown()
                self._backend.is_stopped = True  # only now, because the heartbeats must go on while it saves
        except KeyboardInterrupt:
            self._backend.is_stopped = True
            if self._pcontext:
                self._pcontext.close(timeout=0)
            raise
        finally:
            self._watch.end_start()

    def _shutdown(self, death_sig: Any = signals.TERMINATION, timeout: int = 0) -> None:
        """Signal the ranks first. torchrun would also end their children, which they may need until they save."""
        with self._lock:
            if not isinstance(self._pcontext, SubprocessContext):  # the script has not started
                return
            wait_for_saves(self._folder, self._pcontext.pids().values(), self._settings.grace, self._say)
            ranks = [rank for rank in self._pcontext.subprocess_handlers.values() if rank.proc.poll() is None]
            deadline = time.monotonic() + self._settings.grace
            for rank in ranks:
                if signals.can_signal_process():
                    rank.proc.send_signal(death_sig)
                else:
                    end_with_children(rank.proc)
            try:
                for rank in ranks:
                    rank.proc.wait(deadline - time.monotonic())
            except TimeoutExpired:
                self._pcontext.close(timeout=1)
                warning = f"the script was killed {self._settings.grace} s after SIGTERM: raise --grace to let it save"
                terminal.warn([warning], always=True)
            for rank in ranks:
                with suppress(OSError):
                    rank.close(death_sig)  # for the processes that it has left behind

    def check_for_refusal(self) -> None:
        """Raise RunError if the script has found that this host does not fit the job."""
        if self.refusal_file.exists():
            reason = self.refusal_file.read_text(encoding="utf-8").partition("\n")[0]
            raise TimedFailure(f"this host stays out: {reason}", 0.0, Cause.REFUSED)

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        self.check_for_refusal()
        while True:
            with suppress(DistStoreError):  # a host has vanished during the meeting
                super()._rendezvous(worker_group)
                return

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        if self._members and self._members != self.rounds.members:
            self._failures, self._attempts = 0, 2 * ATTEMPTS  # if all scripts fail, a newcomer gives up first
        self._members, self._started = self.rounds.members, time.monotonic()
        forget_states(self._folder)
        if supervision := self._settings.supervision:
            role = supervision.role
            self._watch.begin_start(role.caution, role.checkpoints, role.since)
            supervision.tell_start(worker_group.workers[0].world_size)
        elif self._settings.restarts:
            self._prepare_restart(is_first_host=worker_group.group_rank == 0)
        script = self._settings.script
        if self._settings.is_alone:
            self._say(f"starting {script} in {self._settings.devices}")
        else:
            hosts = [self._job.description_of(address, pid) for address, pid in self._members]
            os.environ[HOST_SIZES] = json.dumps([host.processes for host in hosts])
            for line in describe_hosts(hosts):
                self._say(line)
            self._say(f"starting {script}; rank 0 is on {hosts[0].name}")
        with self._lock:
            if self._backend.is_stopped:
                raise RendezvousClosedError
            pids = dict(super()._start_workers(worker_group))
            if not signals.can_signal_process():
                self._end_ranks_without_ctrl_c()
            return pids

    def _prepare_restart(self, *, is_first_host: bool) -> None:
        """Raises ScriptStopped unless the script may start. Hosts may share a disk, so only the first searches it."""
        self._watch.end_start()
        self._share_progress()
        progress, begun = self._watch.progress, self._job.read(BEGUN)
        caution = Caution.KEEPS_COPIES if begun else Caution.TRUSTS
        if begun and is_first_host and not self._settings.restarts_any_script:  # rank 0 may load for all
            caution = Caution.MUST_RESUME
        if progress.has_own_checkpoints:
            caution = Caution.NONE
        since = begun or progress.first_start
        self._watch.begin_start(caution, progress.checkpoints, since if is_first_host else 0.0)

    def _share_progress(self) -> None:
        """A host that joins later must know it too."""
        progress = self._watch.progress
        if progress.is_at_risk != self._is_at_risk:
            self._is_at_risk = progress.is_at_risk
            self._job.write(BEGUN, (progress.first_step or progress.first_start) if self._is_at_risk else None)

    def _end_ranks_without_ctrl_c(self) -> None:
        """On Windows, torchrun would send Ctrl-C, which reaches all programs in the console, including this one."""
        assert isinstance(self._pcontext, SubprocessContext)
        for rank in self._pcontext.subprocess_handlers.values():
            vars(rank)["close"] = lambda death_sig=None, process=rank.proc: end_with_children(process)

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        with self._lock:
            if self._backend.is_stopped:  # a script that has saved and ended with status 0 has not finished the job
                raise RendezvousClosedError
            assert isinstance(self._pcontext, SubprocessContext)
            if any(rank.proc.poll() for rank in self._pcontext.subprocess_handlers.values()):  # torchrun ends the rest
                wait_for_saves(self._folder, self._pcontext.pids().values(), self._settings.grace, self._say)
            result: RunResult = super()._monitor_workers(worker_group)
        self._watch.look()
        self._share_progress()
        check_for_stop(self._folder, self._settings.script)
        if time.monotonic() - self._started > STABLE:
            self._failures = 0
        if result.failures:
            self._count_failure(result)
        return result

    def _count_failure(self, result: RunResult) -> None:
        words, rank = min(
            (last_words.read(self._folder, rank, end.exitcode), rank) for rank, end in result.failures.items()
        )
        failure = f"{self._settings.script} has stopped at rank {rank} ({cause_of_end(result.failures[rank].exitcode)})"
        cause = f": {words.line}" if words.line else ""
        self._job.failures.post([self._settings.address, os.getpid(), failure, cause])
        if not self._remaining_restarts or self.rounds.is_closed():
            if result.failures[rank].exitcode < 0:
                moment = words.moment if words.line else 0.0  # the others' errors follow from a sudden death
                raise ScriptFailure(f"{failure}{cause}", moment, Cause.KILLED)
            raise ScriptFailure(f"{failure}{cause}", words.moment, last_words=words.line)
        if most := self._settings.agent.max_restarts:
            self._say(terminal.one_line(f"restart {most - self._remaining_restarts + 1} of {most}: {failure}{cause}"))
            return
        self._failures += 1
        if self._failures >= self._attempts:
            raise ScriptFailure(f"{failure}, {self._failures} times in a row{cause}", words.moment)
