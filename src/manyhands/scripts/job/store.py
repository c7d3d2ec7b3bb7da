"""The key-value store in which the hosts of a job meet."""

import errno
import io
import json
import math
import os
import pickle
import secrets
import socket
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from functools import cached_property
from typing import Any

import torch
from torch._C._distributed_c10d import TCPStore
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _natural_sort_key, _NodeDesc, _RendezvousState

from manyhands.nodes.message import VERSION
from manyhands.scripts.job.addresses import endpoint
from manyhands.scripts.job.descriptions import HostDescription
from manyhands.scripts.job.gate import Entrance, open_gate
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine import network

JOB = "manyhands"
"""torchrun's name for the job; each job has its own store"""
BEGUN = "begun"
"""the name of a value: when a script that is not known to resume has begun to train"""
HEARTBEAT_LIFE = timedelta(seconds=15)
"""after this time, torchrun forgets a silent host"""
VERSIONS = {"manyhands": VERSION, "PyTorch": torch.__version__.partition("+")[0]}
TOLERATED_LEAD = timedelta(seconds=3)
"""of one clock over another"""
NAP = 0.02
"""seconds between two looks for a value"""


class PortInUse(UserError):
    """Another program listens at the port of a store."""


def listen(address: str, port: int) -> socket.socket:
    """Raises UserError if that is not possible."""
    try:
        return network.listen(port, address)
    except OSError as error:
        kind = PortInUse if error.errno == errno.EADDRINUSE else UserError
        raise kind(f"cannot listen at {endpoint(address, port)} ({error.strerror}): choose another --port") from None


def serve(listener: socket.socket) -> TCPStore:
    """Return a store for all who reach the listener, which it takes over. By itself, torch listens at all addresses."""
    address, port = listener.getsockname()[:2]
    return TCPStore(address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())


class StoreServer:
    """The stores of a job, behind a gate. Number 0 is that of the hosts, and each start of the script has a new one."""

    def __init__(self, address: str, port: int, key: str) -> None:
        listener = listen(address, port)
        self.port: int = listener.getsockname()[1]
        self._stores: dict[int, TCPStore] = {}
        self._lock, self._secret = threading.Lock(), secrets.token_bytes()
        open_gate(listener, key, self._connect)

    def _connect(self, number: int) -> socket.socket:
        with self._lock:
            if number not in self._stores:
                self._stores = {old: store for old, store in self._stores.items() if not 0 < old < number}
                with listen(network.LOOPBACK, 0) as listener:
                    self._stores[number] = serve(listener.dup())
                    network.require_secret(listener, self._secret)  # only now, because a store connects to itself
            port = self._stores[number].port
        with socket.socket() as connection:
            network.require_secret(connection, self._secret)
            connection.connect((network.LOOPBACK, port))
            return connection.dup()


def why_unreachable(address: str, port: int, seconds: float) -> OSError | None:
    """Try a port for so many seconds; None as soon as it is open."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection((address, port), timeout=3).close()
        except OSError as error:
            if time.monotonic() >= deadline:
                return error
            time.sleep(0.2)
        else:
            return None


class LocalTimeBackend(C10dRendezvousBackend):
    """torchrun compares the times of all hosts with its own clock. This keeps them by the clock of the store's host.

    ``lead``: by how much this host's clock is ahead of that one.
    """

    def __init__(self, store: TCPStore, lead: timedelta) -> None:
        super().__init__(store, JOB)
        self.lead = lead

    def get_state(self) -> tuple[bytes, Any] | None:
        stored = super().get_state()
        return stored and (_shifted(stored[0], self.lead), stored[1])

    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, Any, bool] | None:
        stored = super().set_state(_shifted(state, -self.lead), token)
        return stored and (_shifted(stored[0], self.lead), stored[1], stored[2])


def _shifted(pickled: bytes, shift: timedelta) -> bytes:
    """Return the state as this process has pickled it. Only that is safe for `pickle.loads`, which torchrun calls."""
    state = _StateReader(io.BytesIO(pickled)).load()
    state.last_heartbeats = {node: heartbeat + shift for node, heartbeat in state.last_heartbeats.items()}
    state.deadline = state.deadline and state.deadline + shift
    return pickle.dumps(state)


@dataclass(frozen=True, eq=False)
class PlacedNode(_NodeDesc):
    """An agent with a place in the order of the ranks. Others are sorted by their addresses, and come last."""

    place: int


def in_order_of_ranks(nodes: Iterable[_NodeDesc]) -> list[_NodeDesc]:
    return sorted(nodes, key=lambda node: (getattr(node, "place", math.inf), _natural_sort_key(node)))


class _StateReader(pickle.Unpickler):
    """Builds nothing but the state of a rendezvous, whatever another host has stored."""

    KINDS = (_RendezvousState, _NodeDesc, PlacedNode, datetime, timedelta, timezone)

    def find_class(self, module: str, name: str) -> type:
        for kind in self.KINDS:
            if (kind.__module__, kind.__name__) == (module, name):
                return kind
        raise RunError(f"a host has stored {module}.{name} as the state of the job: start the job again with a new key")


class StoreQueue:
    """A list in the store, to which any host can add. Its reader gets what was added since this object was made."""

    def __init__(self, store: TCPStore, name: str) -> None:
        self._store, self._key, self._lock = store, f"launch/{name}", threading.Lock()
        self._taken = store.add(self._key, 0)

    def post(self, message: object) -> None:
        """Return when the store has it. ``set`` would not wait for that."""
        self._store.compare_set(f"{self._key}/{self._store.add(self._key, 1)}", "", json.dumps(message))

    def take_new(self) -> list[Any]:
        messages = []
        with self._lock:
            while self._store.check([key := f"{self._key}/{self._taken + 1}"]):
                messages.append(json.loads(self._store.get(key)))
                self._taken += 1
        return messages


@dataclass(frozen=True, kw_only=True)
class Roster:
    """The hosts that torchrun knows of, by their addresses."""

    members: tuple[str, ...] = ()
    """in the order of their ranks"""
    others: tuple[str, ...] = ()
    """hosts that wait for a place"""
    is_running: bool = False
    is_finished: bool = False
    has_this_process: bool = False


class JobStore:
    """One connection to the store. If the store's machine has lost its power, a call may never return.

    Raises UserError if the job has another key, and OSError if no job answers.
    """

    def __init__(self, address: str, port: int, key: str) -> None:
        self.address, self.where, self._key = address, endpoint(address, port), key
        self._gate = address, port
        self._entrance = self.new_entrance()
        self._store = self.new_connection()
        self.warnings, self.failures = self.mailbox("warnings"), self.mailbox("failures")

    def new_entrance(self, port: int = 0) -> Entrance:
        return Entrance(listen(network.LOOPBACK, port), self._gate, self._key)

    def new_connection(self) -> TCPStore:
        return TCPStore(network.LOOPBACK, self._entrance.port, timeout=timedelta(seconds=60))

    @cached_property
    def _rendezvous(self) -> LocalTimeBackend:
        """Made late, because it reads the state, which may need a large packet."""
        return LocalTimeBackend(self._store, timedelta())

    # ---- values

    def mailbox(self, name: str) -> StoreQueue:
        return StoreQueue(self._store, name)

    def write(self, name: str, value: object) -> None:
        self._store.set(f"launch/{name}", json.dumps(value))

    def read(self, name: str) -> Any:
        """None if no host has written it."""
        key = f"launch/{name}"
        return json.loads(self._store.get(key)) if self._store.check([key]) else None

    def wait_for(self, name: str, seconds: float, *, other_than: object = None) -> Any:
        """None if it does not come in time. The store's own way to wait would block all other threads."""
        deadline = time.monotonic() + seconds
        while (value := self.read(name)) == other_than:
            if time.monotonic() > deadline:
                return None
            time.sleep(NAP)
        return value

    def echo(self, size: int) -> None:
        """Send a request of so many bytes, and get nearly as many back."""
        key = f"launch/echo/{size}"
        padding = " " * (size - len(key) - 26)  # the protocol adds a command, a slash and three lengths
        self._store.compare_set(key, "", padding)

    # ---- clocks

    @property
    def clock_lead(self) -> timedelta:
        return self._rendezvous.lead

    def publish_time(self) -> None:
        self.write("time", datetime.now(UTC).timestamp())

    def compare_clocks(self) -> None:
        """Find the `clock_lead` of this host over the one that publishes its time."""
        if published := self.wait_for("time", TOLERATED_LEAD.total_seconds(), other_than=self.read("time")):
            lead = datetime.now(UTC) - datetime.fromtimestamp(published, UTC)
            if abs(lead) > TOLERATED_LEAD:
                self._rendezvous.lead = lead

    # ---- the job and its hosts

    def announce(self, hosts: range, run_id: str = "") -> None:
        """Open the job for so many hosts, which need the versions that this one has."""
        self.write("run-id", run_id)
        self.write("job", {"hosts": [hosts.start, hosts.stop], "versions": VERSIONS, "address": self.address})

    def is_at_own_address(self) -> bool:
        """Whether this host reaches the store without a forwarded port."""
        return bool(self.read("job")["address"] == self.address)

    def read_hosts(self) -> range:
        """The numbers of hosts with which the job runs. Raises UserError if it needs other versions."""
        job = json.loads(self._store.get("launch/job"))
        for package, version in VERSIONS.items():
            if version != job["versions"][package]:
                raise UserError(
                    f"this host has {package} {version}, but the job at {self.where} has {job['versions'][package]}: "
                    "install the same on all hosts"
                )
        return range(*job["hosts"])

    def check_run_id(self, run_id: str) -> None:
        """Raise UserError if this is another job at the same port, as on a machine that a scheduler has divided."""
        if run_id and (usual := self.read("run-id")) and usual != run_id:
            raise UserError(
                f"the job at {self.where} has --rdzv-id {usual}, not {run_id}: give the same on all hosts of a job, "
                "and another --port to each job"
            )

    def admit(self, strategy: str, *, has_gpus: bool) -> int:
        """Returns this host's place in the order of arrival.

        Raises UserError unless it has the system, the kind of device and the ``--strategy`` of the first one.
        """
        system = f"{network.system_name()} with Gloo's transport {network.gloo_transport()}"
        usual = self._store.compare_set("launch/system", "", system).decode()
        if system != usual:
            raise UserError(
                f"this host has {system}, which cannot talk to the job's {usual}: use the same system on all hosts, "
                "such as Linux in WSL or in a virtual machine"
            )
        devices = "GPUs" if has_gpus else "CPUs"
        usual = self._store.compare_set("launch/devices", "", devices).decode()
        if devices != usual:
            raise UserError(
                f"this host would train on {devices}, but the job trains on {usual}: leave this host out, or hide the "
                "GPUs of all hosts with an empty CUDA_VISIBLE_DEVICES"
            )
        option = f"--strategy {strategy}" if strategy else "no --strategy"
        usual = self._store.compare_set("launch/strategy", "", option).decode()
        if option != usual:
            raise UserError(f"this host has {option}, but the job has {usual}: give the same on all hosts")
        return self._store.add("launch/arrivals", 1)

    def describe_host(self, address: str, pid: int, description: HostDescription) -> None:
        self.write(f"host/{address}/{pid}", description)

    def description_of(self, address: str, pid: int) -> HostDescription:
        return HostDescription(*self.read(f"host/{address}/{pid}"))

    def end(self, reason: str) -> None:
        """End the job on all hosts. The first reason counts."""
        self._store.compare_set("launch/ended", "", reason)

    def why_ended(self) -> str:
        return self._store.get("launch/ended").decode() if self._store.check(["launch/ended"]) else ""

    def roster(self) -> Roster:
        if not (stored := self._rendezvous.get_state()):
            return Roster()
        state, expired = pickle.loads(stored[0]), datetime.now(UTC) - HEARTBEAT_LIFE
        alive = sorted(node for node, heartbeat in state.last_heartbeats.items() if heartbeat > expired)
        members = tuple(node.addr for node in alive if node in state.participants)
        others = tuple(node.addr for node in alive if node not in state.participants)
        is_running = state.complete and bool(members)
        return Roster(
            members=members,
            others=others,
            is_running=is_running,
            is_finished=state.closed,
            has_this_process=any(node.pid == os.getpid() for node in alive),
        )

    def sign_off(self, address: str) -> None:
        """Let the heartbeat of this process expire at once, so that torchrun does not wait for it."""
        while stored := self._rendezvous.get_state():
            state = pickle.loads(stored[0])
            for node in state.last_heartbeats:
                if (node.addr, node.pid) == (address, os.getpid()):
                    state.last_heartbeats[node] = datetime.fromtimestamp(0, UTC)
            answer = self._rendezvous.set_state(pickle.dumps(state), stored[1])
            if answer and answer[2]:  # no other host has written in between
                return
