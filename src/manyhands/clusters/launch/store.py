"""The key-value store in which the hosts of a job meet."""

import json
import os
import pickle
import socket
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import torch
from torch._C._distributed_c10d import TCPStore
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend

from manyhands.clusters.launch.addresses import endpoint
from manyhands.nodes.message import VERSION
from manyhands.utils.errors import UserError
from manyhands.utils.system import network

JOB = "manyhands"
"""torchrun's name for the job; each job has its own store"""
HEARTBEAT_LIFE = timedelta(seconds=15)
"""after this time, torchrun forgets a silent host"""
VERSIONS = {"manyhands": VERSION, "PyTorch": torch.__version__.partition("+")[0]}


def serve(address: str, port: int) -> TCPStore:
    """A store that listens at this address alone. By itself, torch would listen at all addresses."""
    try:
        listener = network.listen(port, address)
    except OSError as error:
        raise UserError(
            f"cannot listen at {endpoint(address, port)} ({error.strerror}): choose another --port"
        ) from None
    return TCPStore(
        address,
        listener.getsockname()[1],
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        use_libuv=network.store_has_libuv(),
    )


def connect(address: str, port: int) -> TCPStore:
    return TCPStore(address, port, timeout=timedelta(seconds=60), use_libuv=network.store_has_libuv())


def why_unreachable(address: str, port: int, seconds: float) -> str:
    """Try a port for so many seconds; empty as soon as it is open."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection((address, port), timeout=3).close()
        except OSError as error:
            if time.monotonic() >= deadline:
                return error.strerror or str(error)
            time.sleep(0.2)
        else:
            return ""


@dataclass(frozen=True, kw_only=True)
class Roster:
    """The hosts that torchrun knows of, by their addresses."""

    members: tuple[str, ...] = ()
    """in the order of their ranks"""
    others: tuple[str, ...] = ()
    """hosts that wait for a place"""
    is_running: bool = False
    is_finished: bool = False


class JobStore:
    """One connection to the store. If the store's machine has lost its power, a call may never return."""

    def __init__(self, address: str, port: int) -> None:
        self.where = endpoint(address, port)
        self._store = connect(address, port)
        self._rendezvous = C10dRendezvousBackend(self._store, JOB)

    def announce(self, hosts: range) -> None:
        """Open the job for so many hosts, which need the versions that this one has."""
        self._store.set("launch/job", json.dumps({"hosts": [hosts.start, hosts.stop], "versions": VERSIONS}))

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

    def admit(self, devices: str, strategy: str) -> int:
        """Returns this host's place in the order of arrival.

        Raises UserError unless it has the devices and the ``--strategy`` of the first one.
        """
        usual = self._store.compare_set("launch/devices", "", devices).decode()
        if devices != usual:
            raise UserError(
                f"this host would use {devices}, but each host of the job uses {usual}: choose the same on all hosts, "
                "with --per-host or CUDA_VISIBLE_DEVICES"
            )
        option = f"--strategy {strategy}" if strategy else "no --strategy"
        usual = self._store.compare_set("launch/strategy", "", option).decode()
        if option != usual:
            raise UserError(f"this host has {option}, but the job has {usual}: give the same on all hosts")
        return self._store.add("launch/arrivals", 1)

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
        return Roster(members=members, others=others, is_running=is_running, is_finished=state.closed)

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
