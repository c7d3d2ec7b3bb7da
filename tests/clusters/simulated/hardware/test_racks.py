"""Racks: where nodes are, and what the uplinks between racks do to times."""

from pathlib import Path
from typing import Any

import pytest
import torch
from clockwork import clockwork
from scripted import Scripted, make_task, simulate

from manyhands import lab
from manyhands.nodes.collectives import COLLECTIVES, Collective
from manyhands.nodes.node import Node
from manyhands.strategies import AllReduce, Gossip, ParameterServer, Strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.heterogeneity import UniformFactors
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

MODES = ["rounds", "messages"]


@pytest.mark.parametrize(
    ("racks", "workers", "servers", "expected"),
    [
        (1, 3, 1, [0, 0, 0, 0]),
        (2, 4, 1, [0, 0, 1, 1, 0]),
        (2, 4, 3, [0, 0, 1, 1, 0, 1, 0]),
        (3, 8, 0, [0, 0, 0, 1, 1, 1, 2, 2]),
        (4, 4, 0, [0, 1, 2, 3]),
    ],
)
def test_workers_fill_the_racks_in_order_and_servers_take_turns(
    racks: int, workers: int, servers: int, expected: list[int]
) -> None:
    cluster = Simulated(racks=racks)
    assert [cluster.rack_of(rank, workers) for rank in range(workers + servers)] == expected


class Letters(Scripted):
    """Worker 0 sends 40 bytes to its neighbour in the rack, and then to a worker in the other rack."""

    async def worker_0(self, node: Node) -> None:
        for other in (1, 2):
            await node.send(other, torch.zeros(10))
            await node.receive(other)
            self.seen.append(await node.now())

    async def answer(self, node: Node) -> None:
        await node.receive(0)
        await node.send(0)

    worker_1 = worker_2 = answer

    async def worker_3(self, node: Node) -> None:
        pass


@pytest.mark.parametrize(("uplink", "across"), [("", 0.003), ("80kB/s", 0.003), ("10kB/s", 0.006)])
def test_a_message_to_another_rack_crosses_the_uplinks(uplink: str, across: float, tmp_path: Path) -> None:
    """Each way takes 1 ms, and 40 bytes take 1 ms more within a rack; the narrowest link counts."""
    Letters.seen.clear()
    simulate(Letters(), tmp_path / "run", workers=4, cluster=clockwork(tmp_path, racks=2, uplink=uplink))
    assert Letters.seen == pytest.approx([0.003, 0.003 + across])


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("racks", "uplink", "slower"), [(2, "40kB/s", 1), (2, "10kB/s", 4), (3, "10kB/s", 4)])
def test_a_ring_goes_at_the_pace_of_the_uplink(racks: int, uplink: str, slower: int, mode: Any, tmp_path: Path) -> None:
    """2 (n - 1) steps of latency + part / bandwidth: neighbouring ranks share a rack, so one flow leaves each rack."""
    cluster = clockwork(tmp_path, racks=racks, uplink=uplink, collectives=mode)
    ledger = simulate(AllReduce(), tmp_path / "run", workers=5, task=make_task(40), cluster=cluster)
    assert ledger["seconds"] == pytest.approx(0.001 + 2 * 4 * (0.001 + slower * 0.001 / 5))


@pytest.mark.parametrize("strategy", [AllReduce(), Gossip(), ParameterServer(servers=2)], ids=str)
def test_uplinks_that_are_wide_enough_change_nothing(strategy: Strategy, tmp_path: Path) -> None:
    one, racks = (
        simulate(strategy, tmp_path / name, workers=5, cluster=clockwork(tmp_path, **options))
        for name, options in (("one", {}), ("racks", {"racks": 2, "uplink": "1GB/s"}))
    )
    assert racks == one


@pytest.mark.parametrize("collective", [kind() for name, kind in COLLECTIVES.items() if name != "native"])
def test_a_collective_as_a_whole_takes_what_its_messages_take(collective: Collective, tmp_path: Path) -> None:
    """In racks of different sizes, with uneven links."""

    class Meeting(Scripted):
        async def worker(self, node: Node) -> None:
            async for _ in node.epochs():
                await node.all_reduce(torch.zeros(840 * 7), collective)

    seconds = []
    for mode in MODES:
        cluster = Simulated(collectives=mode, racks=3, uplink="300Mbit/s", links=UniformFactors(0.5, 8))  # type: ignore[arg-type]
        seconds.append(simulate(Meeting(), tmp_path / mode, workers=7, cluster=cluster)["seconds"])
    assert seconds[0] == seconds[1]


def test_a_dry_run_takes_what_the_run_takes(tmp_path: Path) -> None:
    cluster = Simulated(racks=3, uplink="10Mbit/s")
    specification = Specification(
        strategy=ParameterServer(servers=2), workers=4, batch_size=8, epochs=1, cluster=cluster
    )
    ledger = simulate(specification.strategy, tmp_path / "run", workers=4, cluster=cluster)
    assert lab.dry_run(specification, task=make_task()).seconds == ledger["seconds"]
