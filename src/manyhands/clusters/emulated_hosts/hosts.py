"""Emulates hosts on one machine: network namespaces that a switch connects, over links with a limited rate.

Each host has one interface, ``eth0``, at one end of a veth pair. The other end is a port of a bridge, which acts as the
switch. The bridge has its own namespace, so the machine's own network does not change. One token bucket (tbf) limits
what leaves a host, and another one at its port limits what reaches it. The rate counts whole Ethernet frames; the
payload of a TCP stream gets 1448/1514 = 95.6 % of it.

A full bucket lets ``burst`` bytes pass at once, about 0.3 ms of the rate. So after a pause a message of S bytes on the
wire takes (S - burst) / rate. A smaller burst would be less exact, because it would depend on the machine's timers.

A latency, and a channel that all hosts share, are the work of a `Medium`.
"""

import contextlib
import os
import socket
import sys
from dataclasses import dataclass
from functools import partial

from manyhands.clusters.emulated_hosts import namespaces
from manyhands.clusters.emulated_hosts.cgroups import ControlGroups
from manyhands.clusters.emulated_hosts.errors import CannotEmulate
from manyhands.clusters.emulated_hosts.medium import ENTRANCE, Medium
from manyhands.clusters.link_speed import LinkProbe
from manyhands.trainer.options.cluster import PACKET_SECONDS, check_count, check_rate
from manyhands.trainer.options.networks import is_shared, link_rate
from manyhands.utils.config.units import nanoseconds
from manyhands.utils.processes.threads import in_background

INTERFACE = "eth0"
QUEUE_SECONDS = 0.05
"""the queue at a port of the switch, in seconds at the rate; it fills when several hosts send to one"""
MIN_QUEUE = 100_000
_LONGEST_QUEUE = 2**30
_QUEUED_PACKETS = 6
_SEGMENT = 1600
"""bytes: enough for one TCP segment"""
_ROOT = 0xFFFFFFFF
"""from <linux/pkt_sched.h>"""
_BUCKET = 0x10 << 16
"""the handle of each token bucket"""


@dataclass(frozen=True)
class Host:
    """What a process needs to move to a host; can be pickled."""

    number: int
    address: str
    namespace: str
    """path of a file that exists as long as the process that made the hosts"""
    switch: str
    """the same for the namespace of the switch"""
    groups: tuple[str, ...]

    def enter(self) -> None:
        """Move this process to the host.

        Call it in the main thread, before other threads use the network. Open sockets stay in their old network.
        """
        global _here
        with open(self.namespace, "rb", buffering=0) as file:
            namespaces.enter(file.fileno())
        for path in self.groups:
            with open(path, "w") as processes:
                processes.write(str(os.getpid()))
        # A thread that wakes up must not interrupt the one that runs on the same core. Otherwise Gloo's event loop can
        # interrupt a thread that holds its lock, and then spins for up to 4 ms, a tick of the kernel.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        _here = self

    def count(self) -> tuple[int, int]:
        """The bytes on the wire that the host has sent and received, including all headers from Ethernet on.

        The token buckets count them. The counts in /proc/net/dev are too low: there, many TCP segments still form one
        large packet with a single header.
        """
        with open(self.namespace, "rb", buffering=0) as file:
            sent = namespaces.within(file.fileno(), partial(_count, INTERFACE))
        with open(self.switch, "rb", buffering=0) as file:
            return sent, namespaces.within(file.fileno(), partial(_count, _port(self.number)))


_here: Host | None = None


def here() -> Host | None:
    """The host to which this process has moved, if any."""
    return _here


class Hosts:
    """A context manager that makes ``count`` emulated hosts, and removes them completely at its end.

    ``rate``: bytes per second of each host's interface, in each direction. ``cpus``: cores that each host may use; by
    default the hosts share the machine's cores, with at most one each. ``delay``: additional seconds from host to host.
    ``is_shared``: whether all hosts together have that rate. Needs Linux and root; raises UserError if the machine
    cannot emulate hosts.
    """

    def __init__(
        self, count: int, rate: float, *, cpus: float | None = None, delay: float = 0.0, is_shared: bool = False
    ) -> None:
        check_count(count)
        check_rate(rate)
        self.count, self.rate, self.delay, self.is_shared = count, rate, delay, is_shared
        self.cores = sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else []
        self.cpus = cpus or min(1.0, len(self.cores) / count)
        self._namespaces: list[int] = []
        self._switch = -1
        self._groups: ControlGroups | None = None
        self._medium: Medium | None = None

    @classmethod
    def on_network(cls, count: int, network: str, delay: str = "", cpus: float | None = None) -> "Hosts":
        """Return hosts for a ``network`` and a ``delay`` as `Processes` has them."""
        seconds = nanoseconds(delay) / 1e9 if delay else 0.0
        return cls(count, link_rate(network), cpus=cpus, delay=seconds, is_shared=is_shared(network))

    def __enter__(self) -> "Hosts":
        check_machine()
        try:
            self._groups = ControlGroups(self.count, self.cpus, self.cores)
            self._connect()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End all processes on the hosts, and remove the hosts."""
        if self._medium:
            self._medium.close()
            self._medium = None
        if self._groups:
            self._groups.close()
            self._groups = None
        for file in (*self._namespaces, self._switch):
            if file >= 0:
                os.close(file)
        self._namespaces, self._switch = [], -1

    def address(self, host: int) -> str:
        """The IPv4 address of a host."""
        return f"10.77.0.{host + 1}"

    def host(self, number: int) -> Host:
        """What a process needs to move to a host."""
        assert self._groups, "the hosts exist only inside the context manager"
        files = f"/proc/{os.getpid()}/fd"
        return Host(
            number,
            self.address(number),
            f"{files}/{self._namespaces[number]}",
            f"{files}/{self._switch}",
            self._groups.process_files(number),
        )

    def power_off(self, host: int) -> None:
        """Kill all processes of a host. As with a real one, the others get no notice: its link goes down first."""
        assert self._groups
        namespaces.within(self._switch, partial(_set_link, _port(host), "down"))
        self._groups.kill(host)

    def power_on(self, host: int) -> None:
        """Connect a host again after `power_off`."""
        namespaces.within(self._switch, partial(_set_link, _port(host), "up"))

    def limit(self, host: int, cpus: float) -> None:
        """Set how many cores' time a host may use from now on."""
        assert self._groups
        self._groups.limit(host, cpus)

    def shape(self, rate: float) -> None:
        """Change the rate of all links. Open connections keep the packet size that fits the old rate."""
        check_rate(rate)
        self.rate = rate
        for number, namespace in enumerate(self._namespaces):
            namespaces.within(namespace, self._shape_interface)
            namespaces.within(self._switch, partial(self._shape_end, _port(number)))
        self._shape_channel()

    def _connect(self) -> None:
        try:
            self._switch = namespaces.make()
            for _ in range(self.count):
                self._namespaces.append(namespaces.make())
        except OSError as error:
            raise CannotEmulate(
                f"emulated hosts need network namespaces, which this system refuses ({error.strerror}): "
            ) from None
        namespaces.within(self._switch, self._make_switch)
        for number, namespace in enumerate(self._namespaces):
            namespaces.within(namespace, partial(self._set_up, number))
        if self.delay or self.is_shared:
            assert self._groups
            self._medium = Medium(self._switch, self.delay, self._groups.enter_network)
            self._medium.connect("switch", {_port(host): _hardware_address(host) for host in range(self.count)})
            self._shape_channel()

    def _make_switch(self) -> None:
        with namespaces.netlink() as ip:
            ip.link("add", ifname="switch", kind="bridge", br_forward_delay=0, br_stp_state=0, br_mcast_snooping=0)
            (switch,) = ip.link_lookup(ifname="switch")
            ip.link("set", index=switch, state="up")
            for number, namespace in enumerate(self._namespaces):
                peer = {"ifname": INTERFACE, "net_ns_fd": namespace, "address": _hardware_address(number)}
                ip.link("add", ifname=_port(number), kind="veth", peer=peer)
                (port,) = ip.link_lookup(ifname=_port(number))
                ip.link("set", index=port, master=switch, state="up")
        for number in range(self.count):
            self._shape_end(_port(number))

    def _set_up(self, number: int) -> None:
        with namespaces.netlink() as ip:
            (loopback,) = ip.link_lookup(ifname="lo")
            (interface,) = ip.link_lookup(ifname=INTERFACE)
            ip.link("set", index=loopback, state="up")
            ip.addr("add", index=interface, address=self.address(number), prefixlen=24)
        _set_tcp("congestion_control", "reno")  # every kernel has it; BBR takes a throttled host for a slow link
        self._shape_interface()
        with namespaces.netlink() as ip:
            ip.link("set", index=interface, state="up")

    def _shape_interface(self) -> None:
        """Limit what leaves a host. Each connection may queue only a few packets there.

        Real hosts let their connections take turns (fq_codel). Without this limit, a request for a tensor would wait
        for all that its host is sending.
        """
        self._shape_end(INTERFACE)
        _set_tcp("limit_output_bytes", _QUEUED_PACKETS * bucket(self.rate)[0])

    def _shape_channel(self) -> None:
        """Limit the sum of all packets. The queue has room for those of all connections, so that these take turns."""
        if self.is_shared:
            namespaces.within(self._switch, partial(self._shape_end, ENTRANCE, queues=self.count**2))

    def _shape_end(self, name: str, queues: int = 1) -> None:
        packet, burst, queue = bucket(self.rate)
        limit = min(queues * queue, _LONGEST_QUEUE)
        with namespaces.netlink() as ip:
            (index,) = ip.link_lookup(ifname=name)
            ip.link("set", index=index, gso_max_size=packet)
            ip.tc("replace", "tbf", index, handle=_BUCKET, parent=_ROOT, rate=int(self.rate), burst=burst, limit=limit)

    def measure(self, seconds: float = 0.15) -> tuple[float, float]:
        """Measure the link between the first two hosts: bytes per second of payload over TCP, and seconds of latency.

        The latency is half of the median round trip of a single byte, which wakes a thread at both ends.
        """
        assert self.count > 1, "a link connects two hosts"
        timeout = 10 + 20 * self.delay
        listener = namespaces.within(self._namespaces[1], lambda: socket.create_server((self.address(1), 0)))
        address = listener.getsockname()
        sender = namespaces.within(self._namespaces[0], lambda: socket.create_connection(address, timeout))
        with listener, listener.accept()[0] as receiver:
            answering = in_background(LinkProbe(receiver, timeout).answer)
            with sender:
                speed = LinkProbe(sender, timeout).measure(seconds + 6 * self.delay, pings=5 if self.delay else 100)
            answering.result()
        return speed.rate, speed.latency


def bucket(rate: float) -> tuple[int, int, int]:
    """The sizes in bytes of the largest packet, of a burst and of the queue, for a link of this rate."""
    packet = min(65_536, max(_SEGMENT, round(rate * PACKET_SECONDS)))
    burst = max(round(1.2 * rate * PACKET_SECONDS), packet + _SEGMENT)
    return packet, burst, max(MIN_QUEUE, round(rate * QUEUE_SECONDS))


def check_machine() -> None:
    """Raise UserError unless this is root on Linux with pyroute2."""
    if sys.platform != "linux":
        raise CannotEmulate("emulated hosts need Linux: ")
    if os.geteuid() != 0:
        raise CannotEmulate("emulated hosts need root, for network namespaces and control groups: ")
    try:
        import pyroute2  # noqa: F401
    except ImportError:
        raise CannotEmulate("emulated hosts need pyroute2: pip install pyroute2, or ") from None


def _count(name: str) -> int:
    """The bytes that have passed an interface's token bucket.

    A host counts just before the clock of a run goes on. An ``IPRoute`` would use up its quota for several periods, so
    this asks over a plain socket.
    """
    from pyroute2.netlink import NLM_F_ECHO, NLM_F_REQUEST
    from pyroute2.netlink.rtnl import RTM_GETQDISC, RTM_NEWQDISC
    from pyroute2.netlink.rtnl.marshal import MarshalRtnl
    from pyroute2.netlink.rtnl.tcmsg import tcmsg

    request = tcmsg()
    request["header"].update(type=RTM_GETQDISC, flags=NLM_F_REQUEST | NLM_F_ECHO)
    request["index"], request["handle"] = socket.if_nametoindex(name), _BUCKET
    request.encode()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(request.data)
        (answer,) = MarshalRtnl().parse(kernel.recv(2**16, socket.MSG_DONTWAIT))  # the kernel has answered already
    if answer["header"]["type"] != RTM_NEWQDISC:
        raise OSError(f"{name} has no token bucket")
    return int(answer.get_attr("TCA_STATS2").get_attr("TCA_STATS_BASIC")["bytes"])


def _set_tcp(name: str, value: object) -> None:
    """Change a setting of TCP, only in the namespace of the calling thread. Some containers do not allow it."""
    with contextlib.suppress(OSError), open(f"/proc/sys/net/ipv4/tcp_{name}", "w") as file:
        file.write(str(value))


def _set_link(name: str, state: str) -> None:
    with namespaces.netlink() as ip:
        (index,) = ip.link_lookup(ifname=name)
        ip.link("set", index=index, state=state)


def _port(number: int) -> str:
    return f"host{number}"


def _hardware_address(number: int) -> str:
    return f"02:00:00:00:00:{number + 1:02x}"
