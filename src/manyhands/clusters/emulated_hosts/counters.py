"""The bytes that the kernel counts at a node's network interface, if no other node uses that interface."""

import os
from pathlib import Path
from typing import NamedTuple

from manyhands.clusters.emulated_hosts.hosts import here
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher

DEVICES = Path("/proc/self/net/dev")
"""the interfaces in the namespace of the process that reads it, unlike /sys/class/net"""


class Unreadable(Exception):
    """The counters cannot be read, for this reason."""


class Counters(NamedTuple):
    """Bytes since the interface came up, including all headers from Ethernet on."""

    sent: int
    received: int


def read_counters(interface: str, file: Path = DEVICES) -> Counters:
    """Read an interface's counters; raises Unreadable if the system has none, or none for this interface.

    The format is from Linux's net/core/net-procfs.c: the first column holds received bytes, the ninth sent bytes.
    """
    try:
        lines = file.read_text().splitlines()
    except OSError as error:
        raise Unreadable(f"{file} cannot be read ({error.strerror})") from None
    for line in lines:
        name, colon, numbers = line.rpartition(":")
        if colon and name.strip() == interface:
            columns = numbers.split()
            try:
                return Counters(sent=int(columns[8]), received=int(columns[0]))
            except IndexError, ValueError:
                raise Unreadable(f"{file} has an unknown format") from None
    raise Unreadable(f"{file} has no interface {interface}")


def own_interface(options: Processes, nodes: int) -> str:
    """The interface that only this process's node uses; raises Unreadable if there is none."""
    if launcher.is_launched():
        if os.environ.get("LOCAL_WORLD_SIZE") != "1":
            raise Unreadable("several nodes share the host's interface")
        if not options.interface:
            raise Unreadable("the interface of the nodes is not known: name it with --cluster.interface")
        if "," in options.interface:
            raise Unreadable("the nodes use several interfaces")
        return options.interface
    if not options.hosts:
        raise Unreadable("the nodes share one host's loopback with all its other programs")
    if nodes > options.hosts:
        raise Unreadable("several nodes share an emulated host's interface")
    return os.environ["GLOO_SOCKET_IFNAME"]


class Meter:
    """Counts a node's bytes while the run's clock is running, and not what the cluster itself sends in pauses.

    If the counters cannot be read at any point, there is no total, and ``why`` gives the reason.
    """

    def __init__(self, options: Processes, nodes: int) -> None:
        self._interface, self._since = "", Counters(0, 0)
        self._sent, self._received = 0, 0
        self.why = ""
        try:
            self._interface = own_interface(options, nodes)
        except Unreadable as reason:
            self.why = str(reason)

    def go_on_from(self, measured: tuple[int, int] | None, why: str) -> None:
        """Continue the count of an interrupted run."""
        if measured is None:
            self.why = self.why or why
        else:
            self._sent, self._received = measured

    def start(self) -> None:
        self._since = self._read()

    def stop(self) -> None:
        now = self._read()
        self._sent += now.sent - self._since.sent
        self._received += now.received - self._since.received

    @property
    def total(self) -> tuple[int, int] | None:
        """Bytes sent and received so far."""
        return None if self.why else (self._sent, self._received)

    def _read(self) -> Counters:
        if not self.why:
            try:
                host = here()
                return Counters(*host.count()) if host else read_counters(self._interface)
            except (Unreadable, UserError, OSError) as reason:
                self.why = str(reason)
        return Counters(0, 0)
