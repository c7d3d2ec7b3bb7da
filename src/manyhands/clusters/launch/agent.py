"""torchrun's agent, which starts the script on one host, and restarts it when the hosts change.

It differs from the command ``torchrun`` where that has no option: a script gets more than 30 seconds to save before a
restart, the ranks' own store listens at one address, and a host that gives up does not end the job for the others.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Any

from torch.distributed import DistStoreError
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SubprocessContext
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousInfo
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, RendezvousTimeout

from manyhands.clusters.launch.addresses import endpoint
from manyhands.clusters.launch.store import JOB, connect, serve
from manyhands.utils.errors import RunError
from manyhands.utils.system import device, network, signals, terminal
from manyhands.utils.system.processes import cause_of_end

LAST_CALL = 5
"""seconds to wait for more hosts when there are enough"""
JOIN_TIMEOUT = 7 * 24 * 3600
"""seconds to wait until there are enough hosts"""
ATTEMPTS = 3
"""a host gives up if its script fails so often in a row, among the same hosts"""
STABLE = 600
"""seconds after which a running script has shown that its earlier failures were accidents"""


@dataclass(frozen=True, kw_only=True)
class HostSettings:
    """How one host takes part in a job."""

    script: str
    """the name of the user's file or module"""
    command: Sequence[str]
    """the words after ``python`` that start it; empty on a host that has only the store"""
    strategy: str
    """what takes the place of DDP in the script; empty if it runs as it is"""
    hosts: range
    processes: int
    address: str
    interface: str
    store: tuple[str, int]
    has_store: bool
    grace: int
    """seconds from SIGTERM until the script is killed"""

    @property
    def is_elastic(self) -> bool:
        return len(self.hosts) > 1

    @property
    def is_alone(self) -> bool:
        """Whether the job has only this host."""
        return self.hosts[-1] == 1 and self.has_store and bool(self.command)

    @property
    def devices(self) -> str:
        """What the host trains on, in words."""
        gpus = min(device.gpu_count(), self.processes)
        processes = "1 process" if self.processes == 1 else f"{self.processes} processes"
        if not gpus:
            return f"{processes} without a GPU"
        return f"{processes} on 1 GPU" if gpus == 1 else f"{processes} on {gpus} GPUs"

    def variables(self) -> dict[str, str]:
        """For the script. The user's own choice of interfaces counts, unless all ranks are on this host's loopback."""
        if self.is_alone and self.address == network.LOOPBACK:
            interfaces = {"GLOO_SOCKET_IFNAME": self.interface, **network.nccl_variables(self.interface)}
        else:
            interfaces = network.interface_variables(os.environ.get("GLOO_SOCKET_IFNAME") or self.interface)
        return {
            **interfaces,
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # or all would keep connecting to the first rank 0
            "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(self.grace),
        }

    def other_interfaces(self) -> list[str]:
        """The user's variables that may lead the ranks to other addresses than that of this host."""
        names = ["GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"] if device.gpu_count() else ["GLOO_SOCKET_IFNAME"]
        variables = self.variables()
        return [f"{name}={variables[name]}" for name in names if variables[name].removeprefix("=") != self.interface]

    def torchrun(self) -> list[str]:
        """The command that, with the `variables`, takes part in the same job."""
        options = {
            "nnodes": f"{self.hosts[0]}:{self.hosts[-1]}" if self.is_elastic else self.hosts[0],
            "nproc-per-node": self.processes,
            "max-restarts": 100 if self.is_elastic else 0,
            "local-addr": self.address,
            "rdzv-backend": "c10d",
            "rdzv-endpoint": endpoint(*self.store),
            "rdzv-id": JOB,
            "rdzv-conf": f"is_host={self.has_store:d},last_call_timeout={LAST_CALL},join_timeout={JOIN_TIMEOUT}",
        }
        words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        return ["torchrun", *words, *self.torchrun_command()]

    def torchrun_command(self) -> list[str]:
        """The `command` for torchrun. Without ``--``, it would read a script's ``--log`` as one of its own options."""
        if self.command[0] == "-m":
            return ["-m", "--", *self.command[1:]]
        return ["--", *self.command]


class _StoppableBackend(C10dRendezvousBackend):
    """torchrun reads the state at least once a second while it waits, so this is where a wait can end."""

    is_stopped = False

    def get_state(self) -> tuple[bytes, Any] | None:
        if self.is_stopped:
            raise RendezvousClosedError
        return super().get_state()


class _Rounds(DynamicRendezvousHandler):
    """The meetings of the agents: one before each start of the script."""

    current: RendezvousInfo | None = None

    @property
    def use_agent_store(self) -> bool:
        """``init_process_group`` can only join an agent's store with libuv. Otherwise rank 0 must host its own."""
        return network.store_has_libuv()

    @property
    def members(self) -> list[tuple[str, int]]:
        """The address and the process number of each agent, in the order of their ranks."""
        return sorted((node.addr, node.pid) for node in self._state_holder.state.participants)

    def next_rendezvous(self) -> RendezvousInfo:
        self.current = info = super().next_rendezvous()
        master = info.bootstrap_store_info
        assert master
        if info.rank == 0 and self.use_agent_store:
            self._store_of_ranks = serve(master.master_addr, master.master_port)
        return info

    def num_nodes_waiting(self) -> int:
        """Above 0 if the script must restart. It may be waiting for a host that has left before it could connect."""
        assert self.current
        if self.settings.min_nodes == self.settings.max_nodes:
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

    def __init__(self, settings: HostSettings, folder: Path, say: Callable[[str], None]) -> None:
        self._settings, self._say, self.refusal_file = settings, say, folder / "refusal"
        store = connect(*settings.store)
        self._backend = _StoppableBackend(store, JOB)
        timeout = RendezvousTimeout(join=timedelta(seconds=JOIN_TIMEOUT), last_call=timedelta(seconds=LAST_CALL))
        self.rounds: _Rounds = _Rounds.from_backend(
            JOB, store, self._backend, settings.hosts[0], settings.hosts[-1], settings.address, timeout
        )
        spec = WorkerSpec(
            role="default",
            local_world_size=settings.processes,
            entrypoint=sys.executable,
            args=("-u", *settings.command),
            rdzv_handler=self.rounds,
            max_restarts=10**6 if settings.is_elastic else 0,
            monitor_interval=0.5,
            local_addr=settings.address,
        )
        # No agent needs to wait at the end, because the store stays until the last host has signed off.
        super().__init__(spec, DefaultLogsSpecs(log_dir=str(folder)), exit_barrier_timeout=0.1)
        self._lock = threading.RLock()
        """for the script's processes"""
        self._members: list[tuple[str, int]] = []
        self._failures, self._attempts, self._started = 0, ATTEMPTS, 0.0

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

    def _shutdown(self, death_sig: Any = signals.TERMINATION, timeout: int = 0) -> None:
        """Signal the ranks first. torchrun would also end their children, which they may need until they save."""
        with self._lock:
            if not isinstance(self._pcontext, SubprocessContext):  # the script has not started
                return
            ranks = [rank for rank in self._pcontext.subprocess_handlers.values() if rank.proc.poll() is None]
            deadline = time.monotonic() + self._settings.grace
            for rank in ranks:
                rank.proc.send_signal(death_sig)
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

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        if self.refusal_file.exists():
            reason = self.refusal_file.read_text(encoding="utf-8").partition("\n")[0]
            raise RunError(f"this host stays out: {reason}")
        while True:
            with suppress(DistStoreError):  # a host has vanished during the meeting
                super()._rendezvous(worker_group)
                return

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        if self._members and self._members != self.rounds.members:
            self._failures, self._attempts = 0, 2 * ATTEMPTS  # if all scripts fail, a newcomer gives up first
        self._members, self._started = self.rounds.members, time.monotonic()
        script, addresses = self._settings.script, ", ".join(address for address, _ in self._members)
        if self._settings.is_alone:
            self._say(f"starting {script} in {self._settings.devices}")
        else:
            self._say(f"starting {script} on {addresses}; rank 0 is on {worker_group.master_addr}")
        with self._lock:
            if self._backend.is_stopped:
                raise RendezvousClosedError
            pids = dict(super()._start_workers(worker_group))
            if not signals.can_signal_process():
                self._end_ranks_without_ctrl_c()
            return pids

    def _end_ranks_without_ctrl_c(self) -> None:
        """On Windows, torchrun would send Ctrl-C, which reaches all programs in the console, including this one."""
        assert isinstance(self._pcontext, SubprocessContext)
        for rank in self._pcontext.subprocess_handlers.values():
            vars(rank)["close"] = lambda death_sig=None, process=rank.proc: process.terminate()

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        with self._lock:
            if self._backend.is_stopped:  # a script that has saved and ended with status 0 has not finished the job
                raise RendezvousClosedError
            result: RunResult = super()._monitor_workers(worker_group)
        if time.monotonic() - self._started > STABLE:
            self._failures = 0
        if result.failures:
            self._count_failure(result)
        return result

    def _count_failure(self, result: RunResult) -> None:
        rank, first = next(iter(result.failures.items()))
        failure = f"{self._settings.script} has stopped at rank {rank} ({cause_of_end(first.exitcode)})"
        if not self._settings.is_elastic or self.rounds.is_closed():
            raise RunError(failure)
        self._failures += 1
        if self._failures >= self._attempts:
            raise RunError(f"{failure}, {self._failures} times in a row")
