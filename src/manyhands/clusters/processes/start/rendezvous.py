"""How the processes of a launcher find each other, and who cannot reach whom if they do not.

They meet in the store at MASTER_ADDR. Then each connects to all others, at the addresses that Gloo will use.
"""

import json
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from ipaddress import ip_address
from typing import NamedTuple

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from manyhands.clusters.processes.heartbeat import FOREVER, NOTICE
from manyhands.clusters.processes.start import interfaces
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.nodes.message import VERSION
from manyhands.utils.errors import OptionName, RunError, UserError
from manyhands.utils.machine import network
from manyhands.utils.processes import launcher, output
from manyhands.utils.terminal.notices import notify

LATE = 15
"""a process may arrive this many times the timeout after the others: it may still be downloading the data"""
NAP = 0.05
"""seconds between two looks"""
INTERFACE = OptionName("--cluster.interface")


class RendezvousMember(NamedTuple):
    """What a process tells the others."""

    token: str
    """it has a new one for each rendezvous"""
    host: str
    address: str
    port: int
    master: str
    """the address for which MASTER_ADDR stands on its host; empty if it has none"""


@dataclass(frozen=True, kw_only=True)
class Rendezvous:
    """What a process has when all have reached each other."""

    place: ProcessRank
    store: Store
    """empty: each rendezvous has its own part of the launcher's store"""
    members: Sequence[RendezvousMember]
    """by rank"""
    listener: socket.socket
    """to which the others have connected"""
    connections: dict[int, socket.socket]
    """to the listeners of the others, by rank"""


@contextmanager
def meet(place: ProcessRank, timeout: float, store: Store | None = None) -> Iterator[Rendezvous]:
    """Wait for all processes, and say who is missing. Raises RunError if one stays away, or cannot reach another.

    ``store``: one that they share already.
    """
    launcher.report_use()
    where = "the meeting of all ranks" if store is not None else ":".join(map(str, _master()))
    interfaces.choose_before_meeting()
    with ExitStack() as sockets:
        listener = sockets.enter_context(_listen(place.world))
        try:
            whole = _reach_store(place.rank, timeout) if store is None else store
            store, members = _gather(whole, place, _member(listener), where, timeout)
            _check_versions(store, place)
            place = _among_neighbours(place, members)
            if _change_interface(members, place):
                listener.close()
                listener = sockets.enter_context(_listen(place.world))
            if _may_leave_loopback(members) or _may_return_to_loopback(members):
                store, members = _gather(store, place, _member(listener), where, timeout)
            if place.local_rank == 0:
                masters = [member.master for member in (members[place.rank], *members)]
                for warning in interfaces.warnings_for(members[place.rank].address, masters):
                    notify(warning)
            connections = _connect_all(store, place.rank, members, sockets, timeout)
        except dist.DistError as error:
            cause = str(error).partition("\n")[0]
            raise RunError(f"rank {place.rank} has lost its connection to {where} ({cause})") from None
        yield Rendezvous(place=place, store=store, members=members, listener=listener, connections=connections)


def _member(listener: socket.socket) -> RendezvousMember:
    master = ""
    with suppress(KeyError, OSError, UnicodeError):
        master = str(socket.getaddrinfo(os.environ["MASTER_ADDR"], None, type=socket.SOCK_STREAM)[0][4][0])
    address, port = listener.getsockname()[:2]
    return RendezvousMember(secrets.token_hex(8), socket.gethostname(), address, port, master)


def _wait_until(missing: Callable[[], str], timeout: float) -> None:
    """Wait until nothing is ``missing``."""
    start, told = time.monotonic(), False
    while complaint := missing():
        waited = time.monotonic() - start
        if waited > LATE * timeout:
            raise RunError(
                f"{complaint}; gave up after {LATE * timeout:g} s, which is {LATE} × ", OptionName("--cluster.timeout")
            )
        if waited > min(NOTICE, timeout) and not told:
            notify(f"{complaint}; still trying")
            told = True
        time.sleep(min(waited / 10, NAP))


# ---- the store


def _master() -> tuple[str, int]:
    return launcher.variable("MASTER_ADDR"), launcher.number("MASTER_PORT", range(1, 2**16))


def _reach_store(rank: int, timeout: float) -> Store:
    master, port = _master()
    hosts_store = rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    if not hosts_store:
        _wait_until(lambda: _why_unreachable(rank, master, port), timeout)
    return _store(master, port, hosts_store)


def _why_unreachable(rank: int, master: str, port: int) -> str:
    """torch would try in silence."""
    try:
        socket.create_connection((master, port), timeout=5).close()
    except (OSError, UnicodeError) as error:
        time.sleep(5 * NAP)
        return f"rank {rank} cannot reach {master}:{port} ({_cause(error)}), which is MASTER_ADDR and MASTER_PORT"
    return ""


@cache  # for a program with several runs: the others may come for the next before rank 0 has left the last
def _store(master: str, port: int, hosts_store: bool) -> Store:
    try:
        only_here = _listen_at_master(master, port) if hosts_store else None
        with output.without_host_name_warning():
            store = TCPStore(
                master,
                port,
                is_master=hosts_store,
                timeout=timedelta(seconds=2 * NOTICE),
                wait_for_workers=False,
                master_listen_fd=only_here,
            )
    except (OSError, dist.DistError) as error:
        if not hosts_store:
            raise
        raise RunError(
            f"rank 0 cannot serve at {master}:{port} ({_cause(error)}): "
            "MASTER_ADDR must be its own host, and MASTER_PORT a free port"
        ) from None
    store.set_timeout(FOREVER)
    return store


def _listen_at_master(master: str, port: int) -> int | None:
    """A socket for the store, which by itself listens at all addresses.

    None for a name or a forwarded address, because the others may then arrive at any address of this host.
    """
    address = network.LOOPBACK if master == "localhost" else master
    if address in network.own_addresses():
        return network.listen(port, address).detach()
    notify(
        f"rank 0's store listens at all addresses of this host, without authentication, because MASTER_ADDR is "
        f"{master}: set that to one of the host's IP addresses"
    )
    return None


def _gather(
    whole: Store, place: ProcessRank, own: RendezvousMember, where: str, timeout: float
) -> tuple[Store, Sequence[RendezvousMember]]:
    """A part of the store that only these processes use, and what each has told.

    torchrun keeps its store when it restarts the processes, and its hosts count restarts differently. So rank 0 names
    each rendezvous. The others may still see the last one's name, but only the right one has a list with their token.
    """
    if place.rank == 0:
        whole.set("manyhands/meeting", own.token)
    keys = [f"member/{rank}" for rank in range(place.world)]
    store, members = whole, list[RendezvousMember]()

    def missing() -> str:
        nonlocal store, members
        if not whole.check(["manyhands/meeting"]):
            return f"rank {place.rank} waits for rank 0, which has not reached {where}"
        store = PrefixStore(f"manyhands/{whole.get('manyhands/meeting').decode()}", whole)
        store.set(f"version/{place.rank}", VERSION)
        store.set(keys[place.rank], json.dumps(own))
        if place.rank == 0 and store.check(keys):
            store.set("members", json.dumps([json.loads(one) for one in store.multi_get(keys)]))
        if store.check(["members"]):
            members = [RendezvousMember(*one) for one in json.loads(store.get("members"))]
        if own in members:
            return ""
        absent = next((rank for rank, key in enumerate(keys) if not store.check([key])), 0)
        return f"rank {place.rank} waits for rank {absent}, which has not reached {where}"

    _wait_until(missing, timeout)
    return store, members


def _check_versions(store: Store, place: ProcessRank) -> None:
    """Raise UserError if a rank has another version, whose messages this one might misread."""
    for rank in range(place.world):
        key = f"version/{rank}"
        version = store.get(key).decode() if store.check([key]) else "an earlier version"
        if version != VERSION:
            time.sleep(20 * NAP if place.rank == 0 else 0)  # the store may end with it, and the others must read it too
            raise UserError(
                f"rank {place.rank} has manyhands {VERSION}, but rank {rank} has {version}: "
                "install the same on all hosts"
            )


def _among_neighbours(place: ProcessRank, members: Sequence[RendezvousMember]) -> ProcessRank:
    """Count the processes on this host, unless the launcher has."""
    here = [rank for rank, member in enumerate(members) if member.host == members[place.rank].host]
    local_rank = launcher.number("LOCAL_RANK", range(place.world), default=here.index(place.rank))
    local_world = launcher.number("LOCAL_WORLD_SIZE", range(1, place.world + 1), default=len(here))
    os.environ["LOCAL_WORLD_SIZE"] = str(local_world)  # whoever counts bytes must know whether it is alone
    return ProcessRank(place.rank, place.world, local_rank, local_world)


# ---- connections between all


def _listen(world: int) -> socket.socket:
    """Listen where Gloo will: on its interface, or else at the address of the host's name, or else on loopback."""
    if interface := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]:
        addresses = network.addresses_of(interface)
    else:
        addresses = [*network.addresses_of_host(), network.LOOPBACK]
    for address in addresses:
        with suppress(OSError):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            return socket.create_server((address, 0), family=family, backlog=world)
    raise UserError(f"the network interface '{interface}' has no address: choose another with ", INTERFACE)


def _may_leave_loopback(members: Sequence[RendezvousMember]) -> bool:
    """Whether any process may, so that they must meet again. All decide alike."""
    knows_network = any(member.master and not _is_loopback(member.master) for member in members)
    return knows_network and any(_is_loopback(member.address) for member in members)


def _may_return_to_loopback(members: Sequence[RendezvousMember]) -> bool:
    """Whether all turn out to be on one host, but some listen at its network. All decide alike."""
    meet_on_loopback = all(member.master and _is_loopback(member.master) for member in members)
    have_one_name = len({member.host for member in members}) == 1
    return meet_on_loopback and have_one_name and not all(_is_loopback(member.address) for member in members)


def _change_interface(members: Sequence[RendezvousMember], place: ProcessRank) -> bool:
    """Give Gloo a better interface than that of the host's name, unless the user has chosen. Returns whether it has."""
    if os.environ.get("GLOO_SOCKET_IFNAME"):
        return False
    if _may_return_to_loopback(members):
        network.use_interfaces(network.loopback_interface())
        return True
    return not place.one_host and _leave_loopback(members, place.rank)


def _leave_loopback(members: Sequence[RendezvousMember], rank: int) -> bool:
    """Give Gloo the interface that leads to MASTER_ADDR, if it would use loopback. Returns whether it has.

    Debian and Ubuntu let a host's name stand for 127.0.1.1. On the first host, that may be MASTER_ADDR too, so only the
    others know its real address.
    """
    if not _is_loopback(members[rank].address):
        return False
    for member in (members[rank], *members):
        if member.master and not _is_loopback(member.master) and (interface := _interface_to(member.master)):
            os.environ["GLOO_SOCKET_IFNAME"] = interface
            return True
    return False


def _is_loopback(address: str) -> bool:
    return ip_address(address).is_loopback


def _interface_to(address: str) -> str:
    """The network interface through which this host would reach an IP address; empty if there is none."""
    with suppress(OSError):
        return network.interface_with(network.address_towards(address))
    return ""


def _connect_all(
    store: Store, rank: int, members: Sequence[RendezvousMember], sockets: ExitStack, timeout: float
) -> dict[int, socket.socket]:
    """Connect to all others. If any process cannot, all raise RunError."""
    connections = {}
    for other, member in enumerate(members):
        try:
            if other != rank:
                connections[other] = sockets.enter_context(
                    socket.create_connection((member.address, member.port), timeout=NOTICE)
                )
        except OSError as error:
            failure = f"rank {rank} cannot reach rank {other} at {member.address}:{member.port} ({_cause(error)})"
            store.compare_set("unreachable", "", failure)  # the first counts: its rank leaves, and so causes others
            break
    else:
        store.set(f"connected/{rank}", "")
    keys = [f"connected/{other}" for other in range(len(members))]

    def missing() -> str:
        if store.check(["unreachable"]):
            first = store.get("unreachable").decode()
            time.sleep(20 * NAP if rank == 0 else 0)  # the store may end with it, and the others must read this too
            raise RunError(
                f"{first}: choose the network of all hosts with ", INTERFACE, ", and open all ports between them"
            )
        absent = () if store.check(keys) else (other for other, key in enumerate(keys) if not store.check([key]))
        return next((f"rank {rank} waits for rank {other} to connect to the others" for other in absent), "")

    _wait_until(missing, timeout)
    return connections


def _cause(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error).partition("\n")[0]
