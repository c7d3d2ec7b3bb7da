"""Keeps the ranks of a launcher on the network that the user has chosen, and says so where that is not possible.

Nothing authenticates their connections. By itself, Gloo listens at the address of the host's name, and NCCL at any
interface that it likes. On a given interface, both take its first address.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address

from manyhands.utils.machine import network
from manyhands.utils.processes import launcher
from manyhands.utils.pytorch import device


def choose_before_meeting() -> None:
    """NCCL follows the user's choice for Gloo. Without one, a job that torchrun keeps on one host stays on loopback."""
    if interfaces := os.environ.get("GLOO_SOCKET_IFNAME"):
        network.use_interfaces(interfaces)
    elif launcher.has_one_host():
        network.use_interfaces(network.loopback_interface())


def warnings_for(address: str, masters: Sequence[str]) -> Iterator[str]:
    """About addresses that the user may not have meant, on a host whose ranks listen at ``address``.

    ``masters``: for what MASTER_ADDR stands on each host, beginning with this one.
    """
    if ip_address(address).is_loopback:
        return
    meant = _address_towards_master(address, masters)
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    is_public = ip_address(address).is_global
    has_chosen_other_network = bool(interface) and meant not in network.addresses_of(interface)
    if address != meant and (is_public or (meant and not has_chosen_other_network)):
        where = f"the public address {address}" if is_public else address
        instead = f", although it reaches MASTER_ADDR from {meant}" if meant else ""
        advice = "choose an interface with GLOO_SOCKET_IFNAME"
        if interface:
            advice = f"PyTorch takes the first address of {interface}, so protect that with a firewall, or use a VPN"
        yield f"this host's ranks listen at {where} without authentication{instead}: {advice}"
    if device.gpu_count() and not os.environ.get("NCCL_SOCKET_IFNAME"):
        firsts = map(network.first_address, network.running_interfaces())
        if public := [first for first in firsts if first and first != address and ip_address(first).is_global]:
            yield f"NCCL may listen at the public address {public[0]}: choose an interface with NCCL_SOCKET_IFNAME"


def _address_towards_master(address: str, masters: Sequence[str]) -> str:
    """This host's address on the way to MASTER_ADDR; empty unless there is one of the same family as ``address``."""
    for master in filter(None, masters):
        if not ip_address(master).is_loopback and ip_address(master).version == ip_address(address).version:
            with suppress(OSError):
                return network.address_towards(master)
    return ""
