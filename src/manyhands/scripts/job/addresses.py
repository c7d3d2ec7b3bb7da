"""Where the store of a job listens, and through which interface a host takes part."""

import os
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from operator import itemgetter

from manyhands.utils.errors import UserError
from manyhands.utils.machine import network
from manyhands.utils.terminal import terminal

OF_CONTAINERS = ("docker", "br-", "veth", "virbr", "lxc", "cni", "podman")
"""how the names of interfaces begin that lead only to containers and virtual machines"""


def endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def name_some(names: Sequence[str], most: int = 4) -> str:
    """Join the first few names, and count the rest."""
    if len(names) > most:
        return f"{', '.join(names[: most - 1])} and {len(names) - most + 1:,} more"
    return ", ".join(names)


def resolve(name: str, flag: str) -> str:
    """The IP address for a name or an address; IPv4 if it has both kinds."""
    try:
        return str(min(socket.getaddrinfo(name.strip("[]"), None, type=socket.SOCK_STREAM))[4][0])
    except OSError, ValueError:
        advice = "give the port with --port" if name.count(":") == 1 or "]:" in name else "give one such as 10.0.0.1"
        raise UserError(f"{flag} '{name}' is neither a known name nor an IP address: {advice}") from None


def is_own(address: str) -> bool:
    """Whether a connection to this IP address stays on this machine."""
    parsed = ip_address(address)
    return parsed.is_loopback or parsed.is_unspecified or bool(network.interface_with(address))


def usable_addresses() -> list[str]:
    """The addresses at which other machines may reach this one, best first; with GLOO_SOCKET_IFNAME, only its own.

    PyTorch uses IPv6 only on an interface without IPv4.
    """
    if chosen := os.environ.get("GLOO_SOCKET_IFNAME"):
        interfaces = chosen.split(",")
    else:
        skipped = (network.loopback_interface(), *OF_CONTAINERS)
        interfaces = [name for name in network.running_interfaces() if not name.startswith(skipped)]
    ranked = []
    for name in interfaces:
        addresses = network.addresses_of(name)
        for address in addresses:
            parsed = ip_address(address)
            if parsed.version == 4 or (":" in addresses[0] and not parsed.is_link_local):
                ranked.append(((address != addresses[0], parsed.is_link_local, parsed.version), address))
    return [address for _, address in sorted(ranked, key=itemgetter(0))]


def drop_loopback_choice() -> list[str]:
    """Remove the variables that would keep the ranks on loopback, and return them as the user has set them."""
    dropped = []
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        choice = os.environ.get(name, "")
        is_exclusion = choice.startswith("^")
        if not is_exclusion and network.loopback_interface() in choice.removeprefix("=").split(","):
            dropped.append(f"{name}={os.environ.pop(name)}")
    return dropped


def check_chosen_interfaces() -> None:
    """Raises UserError if GLOO_SOCKET_IFNAME has an interface that Gloo cannot use."""
    chosen = os.environ.get("GLOO_SOCKET_IFNAME", "")
    for name in filter(None, chosen.split(",")):
        if not network.addresses_of(name):
            raise UserError(f"your shell has GLOO_SOCKET_IFNAME={chosen}, but {name} has no address here: unset that")


def private_address() -> str:
    """The first usable address that is not on the internet. Only the user may choose a public one."""
    addresses = usable_addresses()
    for address in addresses:
        if not ip_address(address).is_global:
            return address
    if addresses:
        raise UserError(
            f"this machine's address {addresses[0]} is public, and PyTorch's connections need a trusted network: use a "
            f"VPN; or if a firewall admits only your hosts, give --address {addresses[0]}"
        )
    raise UserError("this machine has no network: to run all hosts here, give --address 127.0.0.1")


def address_towards(store: str) -> str:
    """The address from which this machine reaches the store."""
    try:
        return network.address_towards(store)
    except OSError as error:
        raise UserError(f"cannot reach {store} ({error.strerror}): check the address, and your VPN") from None


def interface_of(address: str) -> str:
    """Raises UserError unless the address belongs to this machine."""
    if ip_address(address).is_loopback:
        return network.loopback_interface()
    if name := network.interface_with(address):
        return name
    choices = ", ".join(dict.fromkeys([*usable_addresses(), network.LOOPBACK]))
    raise UserError(f"--address {address} is not an address of this machine: choose from {choices}")


def check_ranks_listen_at(address: str, interface: str, *, has_gpus: bool) -> None:
    """Warn if the ranks would listen at another address of the interface, which PyTorch cannot be told.

    Raises UserError if that address is public.
    """
    if ip_address(address).is_loopback:
        return
    card = interface.partition(":")[0]  # NCCL reads the alias eth0:1 as eth0
    for name in (interface, card) if has_gpus else (interface,):
        first = network.first_address(name)
        if first in ("", address):
            continue
        problem = f"PyTorch would listen at {first} instead of {address}, because it takes the first address of {name}"
        if ip_address(first).is_global:
            raise UserError(
                f"{problem}. That one is public: use a VPN; or if a firewall admits only your hosts, give "
                f"--address {first}"
            )
        terminal.warn([f"{problem}: if the others cannot reach that, use a VPN"], always=True)
        return


def check_reachable(address: str, interface: str) -> None:
    """Raises UserError if other machines certainly cannot connect to this address."""
    if not ip_address(address).is_loopback and not network.is_tunnel(interface) and network.is_behind_wsl_nat():
        raise UserError(
            f"other machines cannot reach {address}, because WSL hides it behind NAT: set networkingMode=mirrored in "
            ".wslconfig, or run a VPN inside WSL and give its --address"
        )
