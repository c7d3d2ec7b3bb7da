"""StoreChannel between nodes in the store."""

from threading import Timer

import pytest
import torch.distributed as dist

from manyhands.clusters.processes.store import StoreChannel
from manyhands.nodes.message import NOTHING
from manyhands.tasks.sampler import Batch
from manyhands.utils.machine.network import LOOPBACK, listen


@pytest.fixture
def pair() -> tuple[StoreChannel, StoreChannel]:
    listener = listen(0)
    port = listener.getsockname()[1]
    server = dist.TCPStore(LOOPBACK, port, is_master=True, master_listen_fd=listener.detach())
    store = dist.PrefixStore("job", server)  # one connection, so that both see all changes in their order
    return StoreChannel(store, 0), StoreChannel(store, 1)


def batches(count: int) -> list[Batch]:
    return [Batch(None, number) for number in range(count)]  # type: ignore[arg-type]


def test_a_message_is_announced_to_its_receiver_alone(pair: tuple[StoreChannel, StoreChannel]) -> None:
    one, other = pair
    assert one.announced() == other.announced() == 0
    one.announce(1)
    one.announce(1)
    assert (one.announced(), other.announced()) == (0, 2)


def test_a_wait_ends_with_an_announcement_or_its_time(pair: tuple[StoreChannel, StoreChannel]) -> None:
    one, other = pair
    assert not other.wait(0, 0.0)
    one.announce(1)
    assert other.wait(0, 0.0)
    assert not other.wait(1, -1.0)
    assert not other.wait(1, 0.01)
    Timer(0.05, one.announce, [1]).start()
    assert other.wait(1, 60.0)


def test_local_steps_end_when_the_node_is_halted(pair: tuple[StoreChannel, StoreChannel]) -> None:
    one, other = pair
    seen = []
    for batch in other.until_halted(batches(5), job=7):
        seen.append(batch.number)
        if batch.number == 1:
            one.halt([0, 2], job=7)
            one.halt([1], job=6)
        if batch.number == 2:
            one.halt([0, 1], job=7)
    assert seen == [0, 1, 2]
    assert not list(other.until_halted(batches(5), job=7))
    assert len(list(other.until_halted(batches(5), job=8))) == 5


def test_what_has_no_number_is_never_left(pair: tuple[StoreChannel, StoreChannel]) -> None:
    one, other = pair
    one.halt([1], job=NOTHING)
    assert len(list(other.until_halted(batches(3), NOTHING))) == 3
