"""The network interfaces of this machine, and how torch.distributed connects processes on it."""

import os
import platform
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from manyhands.utils.processes.threads import in_background

LOOPBACK = "127.0.0.1"
NCCL_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
_TCP_MD5SIG_EXT = 32
"""from <linux/tcp.h>"""
_ZERO_WINDOW_TIMER = "04"
"""in /proc/net/tcp: the receiver has no room for more data"""


def interface_names() -> list[str]:
    """The names of the network interfaces, as Gloo knows them. On Windows, `socket.if_nameindex` gives others."""
    import psutil

    return list(psutil.net_if_addrs())


def running_interfaces() -> list[str]:
    """The names of the network interfaces that are up and connected."""
    import psutil

    states = psutil.net_if_stats()
    return [name for name in interface_names() if name in states and states[name].isup]


def address_towards(address: str) -> str:
    """The IP address from which this machine would reach another one. Raises OSError if there is no route."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 1))  # this only looks up the route, and sends nothing
        return str(probe.getsockname()[0])


def addresses_of(interface: str) -> list[str]:
    """The IP addresses of an interface; none if it does not exist."""
    import psutil

    found = psutil.net_if_addrs().get(interface, ())
    return [one.address for one in found if one.family in (socket.AF_INET, socket.AF_INET6)]


def own_addresses() -> set[str]:
    """The IP addresses of all interfaces."""
    return {address for name in interface_names() for address in addresses_of(name)}


def interface_with(address: str) -> str:
    """The name of the interface that has this IP address; empty if there is none."""
    return next((name for name in interface_names() if address in addresses_of(name)), "")


def first_address(interface: str) -> str:
    """The address at which Gloo and NCCL listen if they are given this interface; empty if it has none."""
    return next(iter(addresses_of(interface)), "")


def is_tunnel(interface: str) -> bool:
    """Whether an interface belongs to a VPN, such as WireGuard, Tailscale, OpenVPN or ZeroTier."""
    import psutil

    state = psutil.net_if_stats().get(interface)
    is_point_to_point = state is not None and "pointopoint" in state.flags.split(",")
    return is_point_to_point or Path("/sys/class/net/", interface, "tun_flags").exists()


def nccl_orders_groups() -> bool:
    """Whether NCCL runs the operations of several groups in the order of their calls. Otherwise, they can deadlock."""
    return os.environ.get(NCCL_ORDER) == "1"


def nccl_variables(interfaces: str) -> dict[str, str]:
    """What keeps NCCL on some interfaces, such as ``eth0`` or ``ib0,ib1``."""
    variables = {"NCCL_SOCKET_IFNAME": f"={interfaces}"}  # without the sign, eth1 would include eth10
    if any(map(is_tunnel, interfaces.split(","))):
        variables["NCCL_NET"] = "Socket"  # or it would only connect there, and send over any InfiniBand or RoCE card
    return variables


def interface_variables(interfaces: str) -> dict[str, str]:
    """What lets Gloo use these interfaces, and NCCL too, unless the user has chosen others for it."""
    if chosen := os.environ.get("NCCL_SOCKET_IFNAME"):
        return {"GLOO_SOCKET_IFNAME": interfaces, "NCCL_SOCKET_IFNAME": chosen}
    for_nccl = {name: os.environ.get(name) or value for name, value in nccl_variables(interfaces).items()}
    return {"GLOO_SOCKET_IFNAME": interfaces, **for_nccl}


def use_interfaces(interfaces: str) -> None:
    """Set the `interface_variables` in this process."""
    os.environ.update(interface_variables(interfaces))


def bytes_under_way(addresses: Collection[str]) -> int:
    """The most bytes that one TCP connection has yet to deliver to any of these IP addresses. Only Linux tells; else 0.

    A connection does not count while the other end is silent, or does not read.
    """
    if sys.platform != "linux":
        return 0
    wanted = set(map(_as_in_proc, addresses))
    most = 0
    for _, _, remote, _, queues, timer, timeouts, *_ in _tcp_table():
        is_stalled = int(timeouts, 16) > 0 or timer.startswith(_ZERO_WINDOW_TIMER)
        if remote.partition(":")[0] in wanted and not is_stalled:
            most = max(most, int(queues.partition(":")[0], 16))
    return most


def _tcp_table() -> Iterator[list[str]]:
    """Yield the fields of each TCP socket that Linux lists; none on other systems."""
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            yield from map(str.split, Path("/proc/net", table).read_text(encoding="ascii").splitlines()[1:])


def _as_in_proc(address: str) -> str:
    """An address as /proc/net/tcp shows it: in words of 32 bits, each in the byte order of this machine."""
    try:
        words = memoryview(ip_address(address).packed).cast("I")
    except ValueError:  # a host's name, which matches no connection
        return ""
    return "".join(f"{word:08X}" for word in words)


def is_behind_wsl_nat() -> bool:
    """Whether this is WSL 2 in its default mode, in which other machines cannot connect to it."""
    if sys.platform != "linux":
        return False
    try:
        answer = subprocess.run(["wslinfo", "--networking-mode"], capture_output=True, timeout=10, check=False)
    except OSError, subprocess.TimeoutExpired:
        return False
    return answer.stdout.strip() == b"nat"


def addresses_of_host() -> list[str]:
    """The IP addresses for which the name of this machine stands. They need not be its own."""
    try:
        return [str(one[4][0]) for one in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []


def loopback_interface() -> str:
    """``lo`` on Linux, ``lo0`` on macOS, and ``Loopback Pseudo-Interface 1`` on Windows."""
    import psutil

    found = psutil.net_if_addrs().items()
    return next((name for name, addresses in found if LOOPBACK in (one.address for one in addresses)), "lo")


def listen(port: int, address: str = LOOPBACK) -> socket.socket:
    """A socket that listens at an IP address; 0 is any free port. Raises OSError, also if the port is in use."""
    listener = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        if sys.platform != "win32":  # for a port that was just closed; Windows would also give away one that is in use
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen(128)
    except OSError:
        listener.close()
        raise
    return listener


def serve_each(listener: socket.socket, serve: Callable[[socket.socket], None]) -> None:
    """Begin to accept connections. Each gets a thread, and is closed when ``serve`` returns or fails."""

    def serve_and_close(connection: socket.socket) -> None:
        with connection:
            serve(connection)

    def accept() -> None:
        while True:
            try:
                in_background(partial(serve_and_close, listener.accept()[0]))
            except OSError:  # a caller has given up, or too many files are open for the moment
                time.sleep(0.1)

    in_background(accept)


def receive_exactly(connection: socket.socket, size: int) -> bytearray:
    """Raises OSError, also if the connection ends before."""
    content = bytearray(size)
    missing = memoryview(content)
    while missing:
        if not (count := connection.recv_into(missing)):
            raise ConnectionResetError("the connection was closed")
        missing = missing[count:]
    return content


def is_from_this_user(connection: socket.socket) -> bool:
    """Whether no other user owns the far end of a connection on loopback. Only Linux tells."""
    ports = [f":{port:04X}" for _, port in (connection.getpeername(), connection.getsockname())]
    return all(int(row[7]) == os.geteuid() for row in _tcp_table() if [row[1][-5:], row[2][-5:]] == ports)


def require_secret(end: socket.socket, secret: bytes) -> None:
    """Let a socket on loopback connect only with those that have the same secret (RFC 2385). Only Linux can."""
    if sys.platform == "linux":
        peers = struct.pack("H2x4s120xBB", socket.AF_INET, socket.inet_aton("0.0.0.0"), 1, 0)  # any address
        with suppress(OSError):  # a sandbox lacks this option
            end.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, peers + struct.pack("H4x80s", len(secret), secret))


def system_name() -> str:
    return platform.system().replace("Darwin", "macOS")


def gloo_transport() -> str:
    return os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP" if sys.platform == "linux" else "UV")


def mtu_command(interface: str, mtu: int) -> str:
    """The command that sets the size of an interface's largest packets, until the next boot."""
    if sys.platform == "win32":
        return f'netsh interface ipv4 set subinterface "{interface}" mtu={mtu} store=active'
    if sys.platform == "darwin":
        return f"sudo ifconfig {interface} mtu {mtu}"
    return f"sudo ip link set dev {interface} mtu {mtu}"


def gloo_needs_exact_lengths() -> bool:
    """Whether Gloo can receive a message only into a tensor of the same length.

    Its transport on Linux, TCP, fills as much of a longer tensor as was sent. That of macOS and Windows, libuv, waits
    until the tensor is full.
    """
    return gloo_transport() != "TCP"


def why_no_gloo() -> str:
    """Why Gloo cannot connect the processes of this machine, if it cannot. Some builds for Windows lack a transport."""
    import torch.distributed as dist

    if not (dist.is_available() and dist.is_gloo_available()):
        return "this torch is built without Gloo"
    if sys.platform == "win32":
        try:
            dist.ProcessGroupGloo.create_device(interface=loopback_interface())
        except RuntimeError as error:
            return f"Gloo does not work in this torch for Windows ({str(error).partition(chr(10))[0]})"
    return ""
