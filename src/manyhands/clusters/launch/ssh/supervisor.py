"""The life of a job under ``--ssh``: check all hosts, copy, start, wait, and stop. This imports no torch."""

import os
import shutil
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from math import inf
from typing import Protocol

from manyhands.clusters.launch.addresses import name_some
from manyhands.clusters.launch.ssh import keeper
from manyhands.clusters.launch.ssh.client import KEEPER, Obstacle, SshClient, last_complaint, leads_to_this_machine
from manyhands.clusters.launch.ssh.connection import HostFailure, KeeperConnection, SharedOutput
from manyhands.clusters.launch.ssh.folder_copy import COPIES, FolderCopy
from manyhands.clusters.launch.ssh.host_list import SshHost
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.system import network, signals, terminal
from manyhands.utils.system.processes import cause_of_end
from manyhands.utils.system.threads import in_background

LOOKUP, CONNECTING = 0.1, 0.7
"""shares of ``--wait``: to find out which of the names stands for this machine, and for the others to answer"""


class LaunchArguments(Protocol):
    """Writes the arguments of ``manyhands launch`` for each host."""

    def of_first(self, host: SshHost, address: str) -> list[str]:
        """``address``: at which the others reach this machine; empty if that is not known."""

    def of_other(self, host: SshHost, store: tuple[str, int]) -> list[str]: ...


def with_this_machine_first(hosts: Sequence[SshHost], patience: float) -> list[SshHost]:
    """Return all hosts of the job. A host file usually lists this machine too, which must not take part twice."""
    if not shutil.which("ssh"):
        raise UserError("--ssh needs the program ssh: install OpenSSH's client, or use --hosts and --join")
    lookups = {host: in_background(partial(leads_to_this_machine, host)) for host in hosts}
    wait(lookups.values(), LOOKUP * patience)
    own = [host for host, lookup in lookups.items() if lookup.done() and lookup.result()]
    first = own[0] if own else SshHost(socket.gethostname().partition(".")[0])
    return [first, *(host for host in hosts if host not in own)]


@dataclass(frozen=True, kw_only=True)
class SshJob:
    hosts: Sequence[SshHost]
    """in the order of their ranks; the first is this machine"""
    fewest_hosts: int
    """with which the job goes on"""
    client: SshClient
    order: keeper.KeeperOrder
    """for hosts with their own files"""
    copy: FolderCopy | None
    arguments: LaunchArguments


class Supervisor:
    def __init__(self, job: SshJob, say: Callable[[str], None]) -> None:
        self._job, self._say = job, say
        self._news, self._output = threading.Event(), SharedOutput()
        self._connections: list[KeeperConnection] = []

    def run(self) -> None:
        """Return when the job has succeeded. Raises UserError if it cannot start, and RunError if it fails."""
        try:
            self._connect()
            if self._job.copy:
                self._copy(self._job.copy)
            self._start()
            failed = self._watch()
        except KeyboardInterrupt:
            if any(connection.is_started for connection in self._connections):
                self._say("stopping all hosts; a second Ctrl-C kills the script")
            raise
        finally:
            with signals.termination_ignored():
                self._stop()
        if failed:
            raise RunError(self._cause_among(failed))

    def _wait_until(self, condition: Callable[[], object], seconds: float = inf) -> None:
        deadline = time.monotonic() + seconds
        while not condition() and time.monotonic() < deadline:
            self._news.wait(0.2)
            self._news.clear()

    # ---- before the start

    def _connect(self) -> None:
        job, (here, *others) = self._job, self._job.hosts
        if others:
            self._say(f"connecting to {name_some([host.name for host in others])}")
        else:
            terminal.warn([f"{here.name} is this machine, so the job has no other host"], always=True)
        remote_order = _order_for_copy(job.order, job.copy) if job.copy else job.order
        self._add(here, [sys.executable, *KEEPER], job.order)
        for host in others:
            self._add(host, job.client.command(host), remote_order)
        first, *remotes = self._connections
        seconds = CONNECTING * job.client.wait
        self._wait_until(lambda: all(host.is_checked or host.has_ended for host in remotes), seconds)
        self._wait_until(lambda: first.is_checked or first.has_ended)
        self._refuse([host for host in self._connections if host.has_ended or not host.is_checked])
        self._warn_of_twins()

    def _add(self, host: SshHost, command: Sequence[str], order: keeper.KeeperOrder) -> None:
        try:
            self._connections.append(KeeperConnection(host, command, order, self._output, self._news.set))
        except OSError as error:
            raise UserError(
                f"cannot start {command[0]} for {host.name} ({error.strerror}): check that program, and 'ulimit -a'"
            ) from None

    def _warn_of_twins(self) -> None:
        names_by_machine = defaultdict(list)
        for connection in self._connections:
            names_by_machine[connection.machine].append(connection.host.destination)
        for names in names_by_machine.values():
            if len(names) > 1:
                warning = f"{name_some(names)} are one machine, so their processes share its devices: name it once"
                terminal.warn([warning], always=True)

    def _copy(self, copy: FolderCopy) -> None:
        remotes = self._connections[1:]
        if not remotes:
            return
        line = f"copying {copy.folder} ({format_size(copy.size)}) into a new folder in ~/{COPIES} on each host"
        if copy.left_out:
            line += f", without {name_some(copy.left_out, most=6)}"
        self._say(line)
        packed = copy.pack()
        for connection in remotes:
            connection.send_files(packed)
        self._wait_until(lambda: all(host.copy_folder or host.has_ended for host in remotes))
        self._refuse([host for host in remotes if host.has_ended])
        self._say(f"{remotes[0].host.name} works in {remotes[0].copy_folder}")

    def _refuse(self, connections: Sequence[KeeperConnection]) -> None:
        """Raise UserError if there are any. Each kind of obstacle gets one line, with the remedy for its first host."""
        obstacles: dict[str, Obstacle] = {}
        names = defaultdict(list)
        for connection in connections:
            obstacle = self._obstacle_of(connection)
            obstacles.setdefault(obstacle.problem, obstacle)
            names[obstacle.problem].append(connection.host.name)
        lines = [f"{', '.join(names[problem])}: {obstacle}" for problem, obstacle in obstacles.items()]
        for line in lines[:-1]:
            terminal.tell(terminal.one_line(f"manyhands: error: {line}"), always=True)
        if lines:
            raise UserError(lines[-1])

    def _obstacle_of(self, connection: KeeperConnection) -> Obstacle:
        if connection.failure:
            return Obstacle(connection.failure.message)
        if connection.status is None:
            return self._job.client.explain_silence(connection.host)
        return self._job.client.explain(connection.host, connection.status, connection.complaints)

    def _start(self) -> None:
        """Start this machine first, because the others need the port of its store."""
        first, *remotes = self._connections
        arguments = self._job.arguments
        first.start(keeper.Start(arguments.of_first(first.host, _own_address(first, remotes)), first.host.name, 0))
        self._wait_until(lambda: first.store or first.has_ended)
        if first.store:
            for place, remote in enumerate(remotes, 1):
                remote.start(keeper.Start(arguments.of_other(remote.host, first.store), remote.host.name, place))

    # ---- the job and its end

    def _watch(self) -> list[KeeperConnection]:
        """Wait until the job is over. If it has failed, return the hosts that may know why; otherwise none."""
        first, staying = self._connections[0], self._connections.copy()
        is_elastic = self._job.fewest_hosts < len(staying)
        while True:
            self._wait_until(
                lambda: (
                    any(host.status for host in staying)
                    or all(host.has_ended for host in staying)
                    or (is_elastic and first.has_ended)
                )
            )
            failed = next((host for host in staying if host.status), None)
            if not failed or (is_elastic and first.status == 0):
                return []
            if failed is first or len(staying) == self._job.fewest_hosts:
                return [failed, *(host for host in staying if host is not failed)]
            staying.remove(failed)
            terminal.warn([f"the job goes on without {failed.host.name}: {_failure_of(failed).message}"], always=True)

    def _stop(self) -> None:
        def have_all_ended() -> bool:
            return all(connection.has_ended for connection in self._connections if connection.is_started)

        try:
            for connection in self._connections:
                connection.stop()
            self._wait_until(have_all_ended, self._job.order.grace + keeper.LEAVING + 2 * keeper.LEFTOVERS)
        except KeyboardInterrupt:
            for connection in self._connections:
                connection.kill()
            self._wait_until(have_all_ended, keeper.LEFTOVERS)
            raise
        finally:
            for connection in self._connections:
                connection.close()

    @staticmethod
    def _cause_among(connections: Sequence[KeeperConnection]) -> str:
        """Describe the earliest failure. The first connection has ended the job; the others were stopped."""
        cause = min([connections[0], *(host for host in connections[1:] if host.failure)], key=_failure_of)
        return f"{cause.host.name}: {_failure_of(cause).message}"


def _order_for_copy(order: keeper.KeeperOrder, copy: FolderCopy) -> keeper.KeeperOrder:
    variables = order.variables.copy()
    if path := os.environ.get("PYTHONPATH"):
        variables["PYTHONPATH"] = copy.python_path(path)
    return order._replace(folders=[copy.working_folder], copy_name=copy.folder.name, variables=variables)


def _own_address(first: KeeperConnection, remotes: Sequence[KeeperConnection]) -> str:
    """Return the private address of this machine from which all hosts see ssh come; empty if there is no such one."""
    seen = {remote.client_address for remote in remotes}
    if len(seen) != 1 or not seen <= network.own_addresses():
        return ""
    address = ip_address(seen.pop())
    if address.is_loopback:  # a tunnel looks the same
        are_all_here = all(remote.machine == first.machine for remote in remotes)
        return network.LOOPBACK if are_all_here else ""
    has_chosen_network = os.environ.get("GLOO_SOCKET_IFNAME") not in (None, "", network.loopback_interface())
    if has_chosen_network or address.is_global or address.version == 6:
        return ""
    return str(address)


def _failure_of(connection: KeeperConnection) -> HostFailure:
    if connection.failure:
        return connection.failure
    cause = cause_of_end(connection.status)
    if connection.is_lost:
        reason = last_complaint(connection.complaints) or cause
        return HostFailure(-inf, f"the connection is lost ({reason}): check the machine, and start the job again")
    return HostFailure(connection.ended_at, f"launch was ended there ({cause})")
