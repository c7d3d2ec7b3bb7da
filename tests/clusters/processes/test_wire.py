"""Messages between two real processes, and their headers."""

import os
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

import forked
from manyhands.clusters.processes.exchanges import PeerLost
from manyhands.clusters.processes.wire import SMALL, Kind, Wire, _decode, _describe, _encode
from manyhands.utils.machine.network import loopback_interface

LIMIT = timedelta(seconds=120)
ECHO = """
import sys
from datetime import timedelta
import torch
import torch.distributed as dist
from manyhands.clusters.processes import wire as module
from manyhands.clusters.processes.wire import Kind, Wire
torch.set_num_threads(1)
store = dist.TCPStore("127.0.0.1", int(sys.argv[1]), timeout=timedelta(seconds=120))
dist.init_process_group("gloo", store=store, rank=1, world_size=2, timeout=timedelta(seconds=120))
ends = []
for exact in (False, True):
    module.gloo_needs_exact_lengths = lambda: exact
    ends.append(wire := Wire(1, torch.device("cpu")))
while (header := wire.receive_header(0)).kind != Kind.CLOSE:
    if header.kind == Kind.CONTINUE:
        wire = ends[header.tag]
        continue
    wire.send(0, header.kind, *wire.receive_tensors(header), progress=header.progress)
    wire.flush()
"""


DTYPES = [
    *(torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
]


@pytest.fixture(scope="module")
def wires() -> Iterator[dict[bool, Wire]]:
    """The ends of rank 0, in this process, of a connection with a process that sends everything back.

    The key says whether an end uses exact lengths, as it must on macOS and Windows.
    """
    os.environ["GLOO_SOCKET_IFNAME"] = loopback_interface()
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=LIMIT)
    echo = subprocess.Popen([*forked.python(), "-c", ECHO, str(store.port)])
    try:
        dist.init_process_group("gloo", store=store, rank=0, world_size=2, timeout=LIMIT)
        ends = {}
        for exact in (False, True):
            with mock.patch("manyhands.clusters.processes.wire.gloo_needs_exact_lengths", return_value=exact):
                ends[exact] = Wire(0, torch.device("cpu"))
        yield ends
        dist.destroy_process_group()
    finally:
        echo.kill()
        echo.wait()
        del os.environ["GLOO_SOCKET_IFNAME"]


@pytest.fixture(params=[pytest.param(False, marks=pytest.mark.linux), True], ids=["tcp", "libuv"])
def wire(wires: dict[bool, Wire], request: pytest.FixtureRequest) -> Iterator[Wire]:
    """One of the ends. The other process changes to it for this test, and learns that from an empty message."""
    wires[True].send(1, Kind.CONTINUE, tag=int(request.param))
    yield wires[request.param]
    wires[request.param].send(1, Kind.CONTINUE, tag=int(True))


def there_and_back(wire: Wire, *tensors: Tensor, progress: float = 0.0) -> tuple[Tensor, ...]:
    wire.send(1, Kind.DATA, *tensors, progress=progress)
    header = wire.receive_header(None)
    assert (header.kind, header.source, header.progress) == (Kind.DATA, 1, progress)
    return wire.receive_tensors(header)


def assert_same(sent: tuple[Tensor, ...], received: tuple[Tensor, ...]) -> None:
    assert len(sent) == len(received)
    for one, other in zip(sent, received, strict=True):
        assert (one.dtype, one.shape) == (other.dtype, other.shape)
        assert torch.equal(one, other)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_every_dtype_crosses_intact(wire: Wire, dtype: torch.dtype) -> None:
    plain = (torch.arange(60) * 37 % 120).to(dtype).view(3, 4, 5)
    sent = (plain, plain.transpose(0, 2), plain[:, ::2, 1:4], plain[1, 2, 3], plain[:0])
    assert not sent[1].is_contiguous()
    assert not sent[2].is_contiguous()
    assert_same(sent, there_and_back(wire, *sent, progress=1 / 3))


@pytest.mark.parametrize(("count", "numbers"), [(7, 1), (8, 1), (40, 1), (40, SMALL // 16)])
def test_a_message_may_hold_any_number_of_tensors_as_in_the_simulation(wire: Wire, count: int, numbers: int) -> None:
    shapes = [[numbers, *[1] * (place % 9)] for place in range(count - 2)]
    sent = tuple(torch.randn(shape).to(DTYPES[place % 5]) for place, shape in enumerate([[], [0, 2], *shapes]))
    assert_same(sent, there_and_back(wire, *sent))


def test_a_message_may_be_empty(wire: Wire) -> None:
    assert there_and_back(wire) == ()


def test_what_is_sent_is_what_it_was_when_it_was_sent(wire: Wire) -> None:
    tensor = torch.ones(2**20)
    assert wire.send(1, Kind.DATA, tensor) == 4 * 2**20
    tensor.zero_()
    (received,) = wire.receive_tensors(wire.receive_header(1))
    assert received.sum() == 2**20


@pytest.mark.parametrize("numbers", [1, SMALL])
def test_the_copy_of_a_message_is_freed_when_its_receiver_has_answered(wire: Wire, numbers: int) -> None:
    """Otherwise a server would keep sixteen copies of the weights for each worker."""
    there_and_back(wire)
    for _ in range(3):
        there_and_back(wire, torch.ones(numbers))
        assert len(wire._under_way[1]) == 1


@pytest.mark.slow
def test_messages_keep_their_order(wire: Wire) -> None:
    sizes = [2**20, 1, 2**16, SMALL // 4 - 2, SMALL // 4, 0, 3]
    for number, size in enumerate(sizes):
        wire.send(1, Kind.DATA, torch.tensor(number), torch.full((size,), number))
    for number, size in enumerate(sizes):
        label, content = wire.receive_tensors(wire.expect(1, Kind.DATA))
        assert label == number
        assert torch.equal(content, torch.full((size,), number))


@pytest.mark.slow
def test_messages_that_were_asked_for_keep_their_order(wire: Wire) -> None:
    """Large and small ones in turn, of which two are always on their way."""

    def take() -> tuple[Tensor, ...]:
        if arriving := wire.arriving(1):
            return arriving.result()[1]
        return wire.receive_tensors(wire.receive_header(1))

    sizes = [1, 2**17, 2**17, 2**17, 1, 1, 1, 2**17, 2**17, 2**17, 1]
    wire.ask(1, lambda: 0)
    for number, size in enumerate(sizes):
        wire.send(1, Kind.DATA, torch.full((size,), number))
        if number:
            assert torch.equal(take()[0], torch.full((sizes[number - 1],), number - 1))
        if number < len(sizes) - 1:
            wire.ask(1, lambda: 0)
    assert torch.equal(take()[0], torch.full((1,), len(sizes) - 1))


@pytest.mark.slow
def test_a_receive_that_is_posted_early_takes_only_a_tensor_of_its_size(wire: Wire) -> None:
    """Each message is a right or a wrong guess at the next. The same bytes may have another type and shape."""
    length = SMALL // 4 + 64
    kinds = [[(length,)]] * 3 + [[(2, length // 2)], [(length + 1,)], [(length,), (5,), (length,)]] * 2 + [[(length,)]]
    for number, shapes in enumerate(kinds):
        sent = tuple(torch.randn(shape).view((torch.float32, torch.int32)[number % 2]) for shape in shapes)
        wire.ask(1, lambda: 0)
        wire.send(1, Kind.DATA, *sent)
        arriving = wire.arriving(1)
        assert_same(sent, arriving.result()[1] if arriving else wire.receive_tensors(wire.receive_header(1)))
    assert 4 * length in [len(content) for _, content in wire._posted[1]]


def test_no_other_thread_receives_for_apples_gpu(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "device", torch.device("mps"))
    (large,) = there_and_back(wire, torch.ones(SMALL))
    wire.ask(1, lambda: 0)
    assert wire.arriving(1) is None
    wire.send(1, Kind.DATA, large)
    assert_same((large,), wire.receive_tensors(wire.receive_header(1)))


def test_not_a_number_and_infinity_cross_bit_for_bit(wire: Wire) -> None:
    sent = torch.tensor([float("nan"), float("inf"), -0.0, 1e-45])
    (received,) = there_and_back(wire, sent)
    assert torch.equal(sent.view(torch.int32), received.view(torch.int32))


@pytest.mark.parametrize("wire", [True], ids=["libuv"], indirect=True)
@pytest.mark.parametrize("sizes", [[], [0], [1], [3, 0, 2], [1] * 40, [SMALL // 4], [SMALL // 4 + 1, 5]], ids=sum)
def test_libuv_receives_exactly_as_much_as_was_sent(wire: Wire, sizes: list[int]) -> None:
    """Otherwise it would wait for the rest. The other process sends back the same pieces that it gets."""

    def lengths(*calls: Any) -> list[int]:
        return [call.args[0].nbytes for each in calls for call in each.call_args_list]

    sent = tuple(map(torch.randn, sizes))
    there_and_back(wire, *sent)  # takes receives that earlier tests have left posted
    with (
        mock.patch.object(dist, "isend", wraps=dist.isend) as isend,
        mock.patch.object(dist, "irecv", wraps=dist.irecv) as irecv,
        mock.patch.object(dist, "recv", wraps=dist.recv) as recv,
    ):
        assert_same(sent, there_and_back(wire, *sent))
    assert lengths(irecv, recv) == lengths(isend) != []


@pytest.mark.slow
@pytest.mark.linux  # libuv does not notice it; the launcher does
def test_a_peer_that_goes_away_is_named(wires: dict[bool, Wire]) -> None:
    """The last test of this file: it closes the other end."""
    wire = wires[True]
    wire.send(1, Kind.CLOSE)
    with pytest.raises(PeerLost, match=r"^node 0 waits for node 1: .+") as loss:
        wire.receive_header(1)
    assert "\n" not in str(loss.value)


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(
    kind=st.sampled_from(Kind),
    progress=st.floats(0, 1),
    tag=st.integers(-(2**63), 2**63 - 1),
    specs=st.lists(st.tuples(st.sampled_from(DTYPES), st.lists(st.integers(0, 3), max_size=6)), max_size=7),
)
def test_a_header_says_what_follows(
    kind: Kind, progress: float, tag: int, specs: list[tuple[torch.dtype, list[int]]]
) -> None:
    devices = ["cpu", "meta"] * 7
    tensors = [torch.empty(shape, dtype=dtype, device=devices.pop()) for dtype, shape in specs]
    code = _encode(kind, progress, tag, _describe(tensors), packed=False, confirmed=3)
    header = _decode(code.numpy().tobytes(), source=5)
    assert (header.kind, header.source, header.progress, header.tag) == (kind, 5, progress, tag)
    assert header.confirmed == 3
    assert header.specs == tuple((each.dtype, each.shape, each.device.type == "cpu") for each in tensors)
