"""A detour that all packets between emulated hosts take. It delays them, or lets one token bucket limit them all.

Each port of the switch redirects what arrives into the device `ENTRANCE`. Without a delay, that is one end of a veth
pair, whose other end is a further port. With a delay, it is a tap device: a process reads its packets, and later writes
them back, so that the same device is that port.
"""

import os
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from manyhands.clusters.emulated_hosts import delay_line, namespaces
from manyhands.utils.errors import UserError

ENTRANCE = "medium"
TAP_DEVICES = "/dev/net/tun"
_EXIT = "medium-exit"
_WAITING_PACKETS = 10_000
"""for which the tap device has room while the process is late"""
_INGRESS, _ALL_PROTOCOLS = 0xFFFF0000, 3
"""from <linux/pkt_sched.h> and <linux/if_ether.h>"""
_STATIC, _OF_BRIDGE = 0x40, 0x04
"""NUD_NOARP and NTF_MASTER, from <linux/neighbour.h>"""
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TAP_FLAGS, _OFFLOADS = 0x0002 | 0x1000 | 0x4000, 0x01 | 0x02
"""IFF_TAP, IFF_NO_PI and IFF_VNET_HDR; TUN_F_CSUM and TUN_F_TSO4. All from <linux/if_tun.h>"""


class Medium:
    """The detour in the namespace of a switch. ``delay``: in seconds.

    ``give_priority`` is called in the process that delays, before it starts. That process must not wait for a core.
    """

    def __init__(self, switch: int, delay: float, give_priority: Callable[[], None]) -> None:
        self._switch, self._delay, self._give_priority = switch, delay, give_priority
        self._resources = ExitStack()

    def connect(self, bridge: str, ports: Mapping[str, str]) -> None:
        """Redirect the packets of all ports. ``ports``: the hardware address of the host behind each."""
        if self._delay:
            self._start_delay_line()
        namespaces.within(self._switch, lambda: self._redirect(bridge, ports))

    def close(self) -> None:
        """End the process that delays. The devices disappear with the namespace."""
        self._resources.close()

    def _start_delay_line(self) -> None:
        try:
            tap = namespaces.within(self._switch, _open_tap)
        except OSError as error:
            raise UserError(
                f"emulated hosts with a latency need {TAP_DEVICES} ({error.strerror}): give the network without a "
                f"latency, or start the container with --device {TAP_DEVICES}"
            ) from None
        self._resources.callback(os.close, tap)
        process = subprocess.Popen(
            [sys.executable, "-I", "-S", delay_line.__file__, str(tap), str(self._delay)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[tap],
            cwd="/",
            start_new_session=True,
            preexec_fn=self._give_priority,
        )
        self._resources.callback(process.communicate)
        assert process.stdout is not None
        process.stdout.readline()

    def _redirect(self, bridge: str, ports: Mapping[str, str]) -> None:
        with namespaces.netlink() as ip:
            if self._delay:
                entrance = exit_port = _index(ip, ENTRANCE)
            else:
                ip.link("add", ifname=ENTRANCE, kind="veth", peer=_EXIT)
                entrance, exit_port = _index(ip, ENTRANCE), _index(ip, _EXIT)
            ip.link("set", index=entrance, state="up", txqlen=_WAITING_PACKETS)
            ip.link("set", index=exit_port, state="up", master=_index(ip, bridge))
            ip.brport("set", index=exit_port, learning=0)  # all hosts would seem to be behind this port
            redirect = {"kind": "mirred", "direction": "egress", "action": "redirect", "ifindex": entrance}
            every_packet = {"protocol": _ALL_PROTOCOLS, "keys": ["0x0/0x0+0"], "target": 1}
            for name, address in ports.items():
                port = _index(ip, name)
                ip.fdb("add", ifindex=port, lladdr=address, state=_STATIC, flags=_OF_BRIDGE)
                ip.tc("add", "ingress", port, _INGRESS)
                ip.tc("add-filter", "u32", port, parent=_INGRESS, action=redirect, **every_packet)


def _index(ip: Any, name: str) -> int:
    (index,) = ip.link_lookup(ifname=name)
    return int(index)


def _open_tap() -> int:
    """Make `ENTRANCE` as a tap device in the namespace of the calling thread, and return its open file."""
    import fcntl  # Windows lacks it, but imports this module

    tap = os.open(TAP_DEVICES, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", ENTRANCE.encode(), _TAP_FLAGS))
        fcntl.ioctl(tap, _TUNSETOFFLOAD, _OFFLOADS)
    except OSError:
        os.close(tap)
        raise
    return tap
