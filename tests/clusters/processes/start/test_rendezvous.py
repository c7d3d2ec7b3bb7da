"""How the processes of a launcher meet, here as threads on loopback."""

import json
import os
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import Any
from unittest import mock

import pytest
from torch.distributed import PrefixStore, Store, TCPStore

from manyhands.clusters.processes.start import interfaces, rendezvous
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine import network
from manyhands.utils.pytorch import device
from waiting import PATIENCE, until


@pytest.fixture(autouse=True)
def environment() -> Iterator[None]:
    with mock.patch.dict(os.environ, MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME=network.loopback_interface()):
        yield
    rendezvous._store.cache_clear()


@pytest.fixture
def port() -> Iterator[int]:
    """Of a store that outlives the processes, as that of torchrun does."""
    listener = network.listen(0)
    port = listener.getsockname()[1]
    store = TCPStore("127.0.0.1", port, is_master=True, master_listen_fd=listener.detach())
    os.environ.update(MASTER_PORT=str(port), TORCHELASTIC_USE_AGENT_STORE="True")
    yield port
    del store


def take_part(rank: int, timeout: float = PATIENCE) -> tuple[ProcessRank, int]:
    """Its place, and how many have counted in its store when both have."""
    with rendezvous.meet(ProcessRank(rank, 2, 0, 1), timeout) as met:
        met.store.add("count", 1)
        assert until(lambda: met.store.add("count", 0) >= 2)
        return met.place, met.store.add("count", 0)


@pytest.mark.usefixtures("port")
def test_each_attempt_gets_an_empty_store_and_counts_the_processes_of_a_host() -> None:
    with ThreadPoolExecutor(2) as threads:
        for order in ([0, 1], [1, 0]):
            assert list(threads.map(take_part, order)) == [(ProcessRank(rank, 2, rank, 2), 2) for rank in order]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_stays_away_is_named(rank: int, port: int) -> None:
    complaint = f"rank {rank} waits for rank {1 - rank}, which has not reached 127.0.0.1:{port}"
    with pytest.raises(RunError, match=f"^{complaint}; gave up after 0.15 s"):
        take_part(rank, timeout=0.01)


@pytest.mark.parametrize("told", ["0.2.0 (protocol 9)", None])
@pytest.mark.usefixtures("port")
def test_a_rank_with_another_version_is_refused(told: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    def join() -> None:
        """As a version does that may not tell its number, nor compare it."""
        whole = rendezvous._reach_store(1, PATIENCE)
        assert until(lambda: whole.check(["manyhands/meeting"]))  # `get` would wait with the lock that rank 0 needs
        store = PrefixStore(f"manyhands/{whole.get('manyhands/meeting').decode()}", whole)
        if told:
            store.set("version/1", told)
        store.set("member/1", json.dumps(["token", "host", "127.0.0.1", 1, ""]))

    monkeypatch.setattr(rendezvous, "NAP", 0.005)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(join)
        with pytest.raises(UserError, match=f"but rank 1 has {re.escape(told or 'an earlier version')}: install"):
            take_part(0)


def test_a_rank_says_that_it_cannot_reach_the_first_host_long_before_it_gives_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def interrupt(warning: str) -> None:
        raise KeyboardInterrupt(warning)

    assert rendezvous.NOTICE <= 30
    monkeypatch.setattr(rendezvous, "NOTICE", 0)
    monkeypatch.setattr(rendezvous, "notify", interrupt)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        os.environ["MASTER_PORT"] = port = str(deaf.getsockname()[1])
        with pytest.raises(KeyboardInterrupt, match=rf"^rank 1 cannot reach 127.0.0.1:{port} \(.*still trying$"):
            take_part(1)


@pytest.mark.usefixtures("port")
def test_all_learn_which_rank_cannot_reach_which_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """The port of rank 0 is closed, as by a firewall. It tries to connect only when rank 1 has left for that reason."""
    connect_all = rendezvous._connect_all

    def late(store: Store, rank: int, *others: Any) -> dict[int, socket.socket]:
        assert rank == 1 or until(first.done)
        return connect_all(store, rank, *others)

    monkeypatch.setattr(rendezvous, "_connect_all", late)
    monkeypatch.setattr(rendezvous, "NAP", 0.005)
    deaf = socket.socket()
    deaf.bind(("127.0.0.1", 0))
    listeners, address = [deaf, network.listen(0)], f"127.0.0.1:{deaf.getsockname()[1]}"
    monkeypatch.setattr(rendezvous, "_listen", lambda world: listeners.pop())
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(take_part, 1)
        assert until(lambda: len(listeners) == 1)
        for future in (threads.submit(take_part, 0), first):
            with pytest.raises(RunError, match=f"^rank 1 cannot reach rank 0 at {address} .* --cluster.interface"):
                future.result()


def test_rank_0_says_that_its_port_is_taken() -> None:
    with network.listen(0) as other:
        os.environ["MASTER_PORT"] = port = str(other.getsockname()[1])
        with pytest.raises(RunError, match=f"^rank 0 cannot serve at 127.0.0.1:{port} "):
            take_part(0)


def test_the_four_variables_of_pytorch_are_enough() -> None:
    os.environ.update(RANK="0", WORLD_SIZE="1")
    assert ProcessRank.of_torchrun() is None, "some notebooks set these"
    os.environ.update(RANK="1", WORLD_SIZE="2")
    assert ProcessRank.of_torchrun() == ProcessRank(1, 2, 1, 2)
    with pytest.raises(UserError, match=r"^MASTER_PORT is not set"):
        take_part(1)
    os.environ["RANK"] = "2"
    with pytest.raises(UserError, match=r"^the variable RANK must be a number from 0 to 1, not '2'$"):
        ProcessRank.of_torchrun()


@pytest.mark.parametrize("launcher", [{"TORCHELASTIC_RUN_ID": "job", "GROUP_WORLD_SIZE": "1"}, {}])
@pytest.mark.usefixtures("port")
def test_the_ranks_of_one_host_stay_on_loopback(launcher: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The host's name stands for a public address. Only torchrun tells before the meeting that there is one host."""
    told, member = [], rendezvous._member

    def at_public_address(listener: socket.socket) -> rendezvous.RendezvousMember:
        own = member(listener)
        told.append(own if "GLOO_SOCKET_IFNAME" in os.environ else own._replace(address="11.0.0.2"))
        return told[-1]

    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.pop(name, None)
    os.environ.update(launcher)
    monkeypatch.setattr(network, "addresses_of_host", list)
    monkeypatch.setattr(rendezvous, "_member", at_public_address)
    with rendezvous.meet(ProcessRank(0, 1, 0, 1), PATIENCE) as met:
        assert ip_address(met.members[0].address).is_loopback
    assert len(told) == (1 if launcher else 2)
    assert os.environ["NCCL_SOCKET_IFNAME"] == f"={network.loopback_interface()}"


@pytest.mark.parametrize(
    ("address", "interface", "gpus", "expected"),
    [
        ("10.0.0.2", "", 0, ""),
        ("10.9.0.2", "ib0", 0, ""),
        ("10.9.0.2", "", 0, "listen at 10.9.0.2 without authentication, although it reaches MASTER_ADDR from 10.0.0.2"),
        ("11.0.0.2", "", 0, "choose an interface with GLOO_SOCKET_IFNAME"),
        ("11.0.0.2", "eth0", 0, "PyTorch takes the first address of eth0"),
        ("10.0.0.2", "", 1, "NCCL may listen at the public address 11.0.0.2"),
        ("10.9.0.2", "ib0", 1, ""),
    ],
)
def test_an_address_that_the_user_has_not_chosen_is_named(address, interface, gpus, expected, monkeypatch):
    cards = {"eth0": ["11.0.0.2", "10.0.0.2"], "ib0": ["10.9.0.2"]}
    monkeypatch.setattr(network, "running_interfaces", cards.keys)
    monkeypatch.setattr(network, "addresses_of", cards.get)
    monkeypatch.setattr(network, "address_towards", {"10.0.0.1": "10.0.0.2"}.get)
    monkeypatch.setattr(device, "gpu_count", lambda: gpus)
    os.environ.update(GLOO_SOCKET_IFNAME=interface, NCCL_SOCKET_IFNAME="")
    interfaces.choose_before_meeting()
    warnings = list(interfaces.warnings_for(address, ["127.0.1.1", "10.0.0.1"]))
    assert [expected in warning for warning in warnings] == ([True] if expected else [])
