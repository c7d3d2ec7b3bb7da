"""Before a host takes part in a job, it tries with each earlier host what their ranks will need.

Hosts do this one after the other, so that an obstacle turns only the newcomer away. They agree on each step through the
store, which is the only connection that is known to work.
"""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

from manyhands.clusters.link_speed import PATIENCE, LinkProbe, LinkSpeed
from manyhands.scripts.job.addresses import interface_of
from manyhands.scripts.job.descriptions import HostDescription
from manyhands.scripts.job.place import DIFFERENCE, OVERRULE, SKIPS_CHECKS
from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.job.store import JobStore
from manyhands.scripts.launch.backend_check import NcclBuild
from manyhands.scripts.launch.fingerprint import ScriptFingerprint
from manyhands.scripts.launch.probe import needed_mtu, slower_direction
from manyhands.utils.errors import UserError
from manyhands.utils.machine import firewall, network
from manyhands.utils.processes.threads import in_background
from manyhands.utils.pytorch import device
from manyhands.utils.terminal import terminal

LONGEST_CHECK = 4 * PATIENCE
"""seconds after which an earlier newcomer counts as gone"""


class _Side(NamedTuple):
    """What one host of a pair has seen."""

    address: str
    is_wsl: bool
    failure: str
    """why the other could not connect to it; empty if it could"""
    rule: str
    """for its firewall, after a failure"""
    translation: str
    """the address under which it knows the other, if that is not the other's own"""


class _HostGone(Exception):
    pass


class _Obstacles(Exception):
    """Each of its arguments is a line."""


def check_packets_to_store(store: JobStore, address: str) -> None:
    """Raises UserError if large packets get lost. That connection to the store then hangs."""
    mtu = needed_mtu(lambda size: in_background(lambda: store.echo(size)).result(PATIENCE), store.address)
    if mtu:
        raise _lost_packets(address, store.address, mtu)


def _lost_packets(address: str, other: str, mtu: int) -> UserError:
    return UserError(
        f"the network between {address} and {other} drops large packets, as some VPNs do. To lower the MTU, run on "
        f"{address}: {network.mtu_command(interface_of(address), mtu)}"
    )


def _obstacles(side: _Side, other: _Side) -> Iterator[str]:
    """Yield why the other host cannot connect to this side, with a remedy."""
    if not side.failure:
        return
    problem = f"{other.address} cannot connect to {side.address} ({side.failure})"
    if not other.translation:
        yield (
            f"{problem}. A rule for outgoing connections or a cloud's security group may block it, but usually it is "
            f"the firewall there. To let that host in, run on {side.address}: {side.rule}"
        )
        return
    remedy = "In Docker, start the container with --network host"
    if side.is_wsl:
        remedy = "For WSL, set networkingMode=mirrored in .wslconfig"
    yield f"{problem}, which is behind NAT at {other.translation}. {remedy}. Behind a router, use a VPN"


class HostChecks:
    """The checks of one host. ``arrival``: its place in the order of arrival, from 1."""

    def __init__(self, settings: HostSettings, store: JobStore, arrival: int) -> None:
        self._settings, self._store, self.arrival = settings, store, arrival
        self._calls = store.mailbox(f"calls/{arrival}")
        self._link: LinkSpeed | None = None

    def enter(self, script: ScriptFingerprint, *, tries_network: bool) -> None:
        """Raises UserError for an obstacle, or if the script's code differs from that of the oldest host."""
        store = self._store
        hosts = [host for host in range(1, self.arrival) if store.wait_for(f"present/{host}", LONGEST_CHECK)]
        if tries_network:
            hosts = self._call_all(hosts)
        if hosts:
            self._compare_scripts(script, hosts[0])
        self._compare_nccl(hosts[:1])
        store.write(f"script/{self.arrival}", (self._settings.address, self._settings.name, script))
        self._describe_host()
        store.write(f"present/{self.arrival}", True)

    def leave(self) -> None:
        self._store.write(f"present/{self.arrival}", False)

    def _compare_scripts(self, script: ScriptFingerprint, oldest: int) -> None:
        """Other files and arguments may be right, so the ranks settle that with their weights."""
        _, name, fingerprint = self._store.read(f"script/{oldest}")
        first, names = ScriptFingerprint(*fingerprint), (name, self._settings.name)
        stale = first.stale_code(script, *names)
        if stale and SKIPS_CHECKS not in os.environ:
            raise UserError(f"{stale}. Update the older copy. {OVERRULE}")
        differences = list(filter(None, [stale, *first.differences(script, *names)]))
        os.environ[DIFFERENCE] = "; ".join(differences)
        for warning in () if self._settings.supervision else differences:  # the supervisor names the files itself
            self._store.warnings.post(warning)

    def _compare_nccl(self, hosts: list[int]) -> None:
        """Warn if NCCL would refuse one of these hosts. That is no obstacle, because the script may use Gloo."""
        if not (build := NcclBuild.of_this_host()):
            return
        self._store.write(f"nccl/{self.arrival}", (self._settings.name, build))
        for name, other in filter(None, (self._store.read(f"nccl/{host}") for host in hosts)):
            if conflict := NcclBuild(*other).conflict_with(build, name, self._settings.name):
                self._store.warnings.post(str(conflict))

    def _describe_host(self) -> None:
        settings = self._settings
        devices = settings.devices
        if names := device.gpu_names()[: settings.processes]:
            devices += f" ({', '.join(dict.fromkeys(names))})"
        description = HostDescription(settings.name, devices, settings.processes, self._link)
        self._store.describe_host(settings.address, os.getpid(), description)

    # ---- as a newcomer

    def _call_all(self, hosts: list[int]) -> list[int]:
        """Return the hosts that are still there. Only the link to the oldest is measured."""
        with ThreadPoolExecutor(max(1, len(hosts))) as threads:
            calls = {host: threads.submit(self._call, host, measures=host == hosts[0]) for host in hosts}
        errors = [error for call in calls.values() if isinstance(error := call.exception(), _Obstacles)]
        if obstacles := [line for error in errors for line in error.args]:
            for line in obstacles[:-1]:
                terminal.warn([line], always=True)
                self._store.warnings.post(line)
            raise UserError(obstacles[-1])
        return [host for host, call in calls.items() if call.result()]

    def _call(self, host: int, *, measures: bool) -> bool:
        self._store.mailbox(f"calls/{host}").post(self.arrival)
        try:
            with ExitStack() as sockets:
                self._try_messages(self._connect(host, sockets)[0], measures=measures)
            self._swap(host, "link", self._link if measures else None)
        except _HostGone:
            address, name, _ = self._store.read(f"script/{host}")
            if address in self._store.roster().members:
                self._store.warnings.post(f"{name} has not answered in time, so its connections are not checked")
                return True
            self._store.write(f"present/{host}", False)
            return False
        return True

    def _try_messages(self, connection: socket.socket, *, measures: bool) -> None:
        own, other, probe = connection.getsockname()[0], connection.getpeername()[0], LinkProbe(connection)
        try:
            probe.echo(64)
            if mtu := needed_mtu(probe.echo, other):
                raise _lost_packets(own, other, mtu)
            if measures:
                self._link = slower_direction(probe)
        except OSError as error:
            raise UserError(
                f"the connection from {own} to {other} breaks off ({error.strerror or error}): check the firewalls, "
                "proxies and VPNs between them"
            ) from None

    # ---- as an earlier host

    def answer_newcomers(self) -> None:
        """Begin to answer those that have called since the last time."""
        for newcomer in self._calls.take_new():
            in_background(partial(self._answer, newcomer))

    def _answer(self, newcomer: int) -> None:
        with ExitStack() as sockets, suppress(_HostGone, _Obstacles):  # the newcomer tells all hosts of an obstacle
            LinkProbe(self._connect(newcomer, sockets)[1]).answer()
            link = self._swap(newcomer, "link", None)
            if link and (not self._link or link[0] > self._link.rate):
                self._link = LinkSpeed(*link)
                self._describe_host()

    # ---- at both hosts of a pair

    def _connect(self, host: int, sockets: ExitStack) -> tuple[socket.socket, socket.socket]:
        """Return a connection to the other host, and one from it. Raises _Obstacles unless both work."""
        settings, own = self._settings, self._settings.address_of_ranks
        listener = sockets.enter_context(network.listen(0, own))
        address, port, has_store = self._swap(host, "listener", (own, listener.getsockname()[1], settings.has_store))
        try:
            outgoing = sockets.enter_context(socket.create_connection((address, port), PATIENCE))
            attempt = outgoing.getsockname()[0], ""
        except OSError as error:
            attempt = "", error.strerror or str(error)
        source, failure = self._swap(host, "attempt", attempt)
        translation = ""
        if has_store and not self._store.is_at_own_address():
            translation = self._store.address
        if not failure:
            listener.settimeout(PATIENCE / 2)
            try:
                incoming = sockets.enter_context(listener.accept()[0])
                if (seen := incoming.getpeername()[0]) != source:
                    translation = seen
            except OSError:
                failure = "another program answers there"
        rule = firewall.rule_for(translation or address) if failure else ""
        side = _Side(own, firewall.is_wsl(), failure, rule, translation)
        other = _Side(*self._swap(host, "side", side))
        if obstacles := [*_obstacles(side, other), *_obstacles(other, side)]:
            raise _Obstacles(*obstacles)
        return outgoing, incoming

    def _swap(self, host: int, topic: str, value: object) -> Any:
        """Tell the other host a value, and return its value for the same topic."""
        self._store.write(f"{topic}/{self.arrival}/{host}", [value])
        seconds = PATIENCE if topic == "listener" else 2 * PATIENCE
        if not (answer := self._store.wait_for(f"{topic}/{host}/{self.arrival}", seconds)):
            raise _HostGone
        return answer[0]
