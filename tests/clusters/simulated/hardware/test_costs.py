"""What a measured backend adds to the time of messages and collective operations."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from scripted import Scripted, simulate

from manyhands import lab
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.profile import BackendCosts, DeviceProfile, TransferCosts, packets
from manyhands.nodes.node import Node
from manyhands.strategies import AllReduce
from manyhands.strategies.base import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

NOMINAL = DeviceProfile.load("nominal")
SEND, RECEIVE, LATENCY, NETWORK = 2e-3, 3e-3, 5e-3, 1e-3
SIZE = 125_000
"""bytes, which take 1 ms at 1 Gbit/s"""


def cluster(tmp_path: Path, network: str = "1ms", slowdown: float = 1.0, **backend: Any) -> Simulated:
    profile = replace(NOMINAL, name="test", backend=BackendCosts(**backend), overlap_slowdown=slowdown)
    path = tmp_path / "profile.json"
    path.write_text(json.dumps(profile.to_json()))
    return Simulated(profile=str(path), latency=network)


class OneMessage(Scripted):
    async def worker_0(self, node: Node) -> None:
        await node.send(1, torch.zeros(SIZE // 4))

    async def worker_1(self, node: Node) -> None:
        await node.receive(0)


@pytest.mark.slow
def test_a_message_costs_its_sender_its_receiver_and_a_delay(tmp_path: Path) -> None:
    options = cluster(tmp_path, send_seconds=SEND, receive_seconds=RECEIVE, latency_seconds=LATENCY)
    ledger = simulate(OneMessage(), tmp_path / "run", cluster=options)
    assert ledger["seconds"] == pytest.approx(SEND + NETWORK + LATENCY + 1e-3 + RECEIVE)
    assert ledger["nodes"][0]["seconds"]["exposed_communication"] == pytest.approx(SEND)
    receiver = ledger["nodes"][1]["seconds"]
    assert receiver["waiting"] == pytest.approx(SEND)
    assert receiver["exposed_communication"] == pytest.approx(ledger["seconds"] - SEND)


@pytest.mark.slow
def test_headers_take_their_part_of_the_wire(tmp_path: Path) -> None:
    ledger = simulate(OneMessage(), tmp_path / "run", cluster=cluster(tmp_path, efficiency=0.5))
    assert ledger["seconds"] == pytest.approx(NETWORK + 2e-3)


@pytest.mark.slow
def test_a_transfer_stands_still_while_a_quota_is_used_up(tmp_path: Path) -> None:
    """Of a tenth of a core, half a core is needed: 2 ms at a time, in periods of 10 ms."""
    options = replace(cluster(tmp_path, network="1us", rendezvous=True, transfer_share=0.5), cpus=0.1)
    long = simulate(LongMessage(), tmp_path / "run", cluster=options)
    assert long["seconds"] == pytest.approx(50e-3, abs=10e-3)  # 10 ms on the wire
    whole = simulate(LongMessage(), tmp_path / "whole", cluster=replace(options, cpus=0.0))
    assert whole["seconds"] == pytest.approx(10e-3, rel=1e-3)


class LongMessage(Scripted):
    async def worker_0(self, node: Node) -> None:
        await node.send(1, torch.zeros(10 * SIZE // 4))

    async def worker_1(self, node: Node) -> None:
        await node.receive(0)


class Late(Scripted):
    """The receiver is busy when the message is ready."""

    async def worker_0(self, node: Node) -> None:
        await node.send(1, torch.zeros(SIZE // 4))

    async def worker_1(self, node: Node) -> None:
        await node.gradient(node.next_batch())
        await node.receive(0)


@pytest.mark.parametrize("rendezvous", [False, True])
def test_backends_that_send_on_request_wait_for_the_receiver(tmp_path: Path, rendezvous: bool) -> None:
    options = cluster(tmp_path, network="100us", rendezvous=rendezvous)
    ledger = simulate(Late(), tmp_path / "run", cluster=options)
    receiver = ledger["nodes"][1]["seconds"]
    exposed = 1e-3 + 1e-4  # all of it; else it went on behind the gradient as far as that lasted
    expected = exposed if rendezvous else exposed - receiver["compute"]
    assert receiver["exposed_communication"] == pytest.approx(expected)
    assert receiver["waiting"] == 0


class Asking(Scripted):
    """Messages that are offered are found by polls, and fetched one after another."""

    async def worker_0(self, node: Node) -> None:
        await node.send(2, torch.zeros(SIZE // 4), tag=1)

    async def worker_1(self, node: Node) -> None:
        await node.send(2, torch.zeros(SIZE // 4), tag=2)

    async def worker_2(self, node: Node) -> None:
        await node.gradient(node.next_batch())
        while (message := await node.poll()) is not None:
            self.seen.append(message.tag)


def test_polls_fetch_what_is_offered(tmp_path: Path) -> None:
    options = cluster(tmp_path, network="100us", rendezvous=True)
    ledger = simulate(Asking(), tmp_path / "run", cluster=options, workers=3)
    assert Asking.seen == [1, 2]
    assert ledger["nodes"][2]["seconds"]["exposed_communication"] == pytest.approx(2 * (1e-3 + 1e-4))
    assert ledger["nodes"][2]["bytes_received"] == 2 * SIZE


@pytest.mark.slow
def test_the_backend_s_collective_has_a_delay_of_its_own(tmp_path: Path) -> None:
    """All-reduce of four workers is six steps."""
    plain, slower = (
        simulate(AllReduce(), tmp_path / name, workers=4, cluster=cluster(tmp_path, collective_seconds=delay))
        for name, delay in (("plain", 0.0), ("slower", LATENCY))
    )
    steps = 2  # of 64 samples, 8 at each of 4 workers
    assert slower["seconds"] - plain["seconds"] == pytest.approx(steps * 6 * LATENCY)


@pytest.mark.slow
def test_all_workers_stand_still_while_one_has_used_up_its_quota(tmp_path: Path) -> None:
    """The processors' work of six steps of 1 ms comes first, then the wire, with half of each core."""
    options = cluster(tmp_path, network="1us", collective_processor_seconds=1e-3, collective_share=0.5)
    free = simulate(AllReduce(), tmp_path / "free", workers=4, cluster=options)
    assert free["nodes"][0]["seconds"]["exposed_communication"] == pytest.approx(2 * 6e-3, rel=0.1)
    held = simulate(AllReduce(), tmp_path / "held", workers=4, cluster=replace(options, cpus=0.1))
    assert held["seconds"] > 2 * 50e-3  # each step's 6 ms of work fill six periods of a tenth of a core


@pytest.mark.slow
def test_the_backward_pass_is_slower_only_while_gradients_travel(tmp_path: Path) -> None:
    """A small model has one bucket, which is ready at the end: nothing travels behind its backward pass."""
    plain, slower = (
        simulate(AllReduce(), tmp_path / name, cluster=cluster(tmp_path, slowdown=slowdown))
        for name, slowdown in (("plain", 1.0), ("slower", 3.0))
    )
    assert slower["seconds"] == plain["seconds"]


# ---- the work of threads and of the kernel, which calibrated profiles have

TRANSFER = TransferCosts(byte_seconds=4e-9)
"""half of a core at 1 Gbit/s"""


def steady_step(strategy: str, cpus: float, bandwidth: str = "1Gbit/s", **changes: Any) -> float:
    """Seconds of a step of two workers with LeNet-5, whose gradient takes about 20 ms of a core."""
    transfer = changes.pop("transfer", TransferCosts(byte_seconds=1e-30))
    profile = replace(NOMINAL, backend=BackendCosts(rendezvous=True, transfer=transfer), **changes)
    options = Simulated(bandwidth=bandwidth, latency="1us", cpus=cpus)
    specification = Specification(
        task="mnist-mini/lenet5",
        strategy=parse_strategy(strategy),
        cluster=options,
        workers=2,
        batch_size=256,
        samples=512,
        epochs=40,
        evaluate_every=40,
    )
    return dry_run(lab.outline(specification), profile).seconds / 40


WEIGHTS = 4 * 61_706
"""bytes"""


@pytest.mark.slow
@pytest.mark.parametrize("cpus", [0.3, 1.0])
def test_hidden_communication_takes_its_processor_time_from_computing(cpus: float) -> None:
    """Gossip's exchange takes 2 ms, well within the gradient. Each worker sends and receives its weights once."""
    free, costly = steady_step("gossip", cpus), steady_step("gossip", cpus, transfer=TRANSFER)
    assert (costly - free) * cpus == pytest.approx(2 * WEIGHTS * 4e-9, rel=0.05)


@pytest.mark.slow
def test_without_quotas_threads_have_cores_of_their_own() -> None:
    assert steady_step("gossip", 0.0, transfer=TRANSFER) == steady_step("gossip", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "gossip:order=adapt-then-combine"])
def test_on_a_fast_link_the_processor_sets_the_pace(strategy: str) -> None:
    slow = TransferCosts(byte_seconds=4e-8)
    free = steady_step(strategy, 0.5, "100Gbit/s")
    costly = steady_step(strategy, 0.5, "100Gbit/s", transfer=slow)
    assert (costly - free) * 0.5 == pytest.approx(2 * WEIGHTS * 4e-8, rel=0.05)


@pytest.mark.slow
def test_a_transfer_begins_when_the_computing_thread_has_had_its_slice() -> None:
    """The wire needs 40 ms, longer than the gradient. First the receiver's thread waits, then the sender's."""
    at_once = steady_step("gossip", 1.0, "50Mbit/s")
    later = steady_step("gossip", 1.0, "50Mbit/s", transfer=TransferCosts(slice_seconds=3e-3))
    assert later - at_once == pytest.approx(2 * 3e-3, rel=0.01)


def test_faster_links_have_larger_packets_up_to_the_kernel_s_limit() -> None:
    """At 100 Mbit/s, a quarter of a millisecond holds two segments."""
    assert [2**20 / packets(2**20, bits / 8) for bits in (1e6, 1e8, 1e10)] == pytest.approx([1448, 2896, 65_536])


@pytest.mark.slow
def test_gradients_of_native_kernels_leave_only_at_the_end() -> None:
    specification = Specification(task="mnist-mini/cnn", strategy=AllReduce(), workers=2, samples=128, epochs=1)
    hidden = [
        dry_run(lab.outline(specification), replace(NOMINAL, overlaps=overlaps)).ledgers[0].hidden
        for overlaps in (True, False)
    ]
    assert hidden[0] > hidden[1] == 0
