"""A real node's time, with a clock that the test sets: every moment is booked once."""

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.clusters.processes import account as module
from manyhands.clusters.processes.account import Stopwatch, Timer, Transfer
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.utils.pytorch.device import CPU

METER: Any = SimpleNamespace(start=lambda: None, stop=lambda: None)


class Hands:
    """Of the clock: they stand still until the test moves them."""

    now = 1_000

    def perf_counter_ns(self) -> int:
        return self.now


@pytest.fixture
def hands(monkeypatch: pytest.MonkeyPatch) -> Hands:
    hands = Hands()
    monkeypatch.setattr(module, "time", hands)
    return hands


def account_of(watch: Stopwatch, device: torch.device = CPU) -> Timer:
    """An account of as much of a node as it takes."""
    node: Any = SimpleNamespace(account=NodeAccount(), meter=SimpleNamespace(arithmetic="compute"))
    account = Timer(node, watch, device)
    watch.start()
    account.start()
    return account


def spans(account: Timer) -> list[tuple[str, int, int]]:
    return [(span.kind, span.start, span.end) for span in account.node.account.trace.spans]


def test_the_runs_own_time_stands_still_in_a_pause(hands: Hands) -> None:
    watch = Stopwatch(METER)
    watch.start(now=5, wall=9)
    hands.now += 10
    assert (watch.now(), watch.wall()) == (15, 19)
    with watch.paused():
        assert watch.paused_at == 19
        hands.now += 100
        assert (watch.now(), watch.wall()) == (15, 119)
    hands.now += 1
    assert (watch.now(), watch.wall()) == (16, 120)


def test_laps_and_pauses_add_up_to_the_wall_clock(hands: Hands) -> None:
    watch = Stopwatch(METER)
    account = account_of(watch)
    hands.now += 3
    account.arithmetic()
    hands.now += 5
    account.lap("waiting", "for 1")
    with account.paused():
        hands.now += 70
    account.node.meter.arithmetic = "compression"
    hands.now += 2
    account.arithmetic()
    ledger = account.node.account.ledger
    assert (ledger.compute, ledger.waiting, ledger.compression, ledger.evaluation) == (3, 5, 2, 70)
    assert ledger.wall == watch.wall() == watch.now() + 70
    assert spans(account) == [("compute", 0, 3), ("waiting", 3, 8), ("evaluation", 8, 78), ("compression", 78, 80)]


def test_what_travels_behind_computing_is_hidden_and_the_rest_exposed(hands: Hands) -> None:
    account = account_of(Stopwatch(METER))
    hands.now += 100
    # Three buckets: the first is done long before the last gradient is there, two go on together after that.
    transfers = [Transfer("bucket 0", 20, 40), Transfer("bucket 1", 50, 70), Transfer("bucket 2", 60, 90)]
    account.operate(60, transfers, end=95)
    account.settle(None, 1)
    assert spans(account) == [
        ("compute", 0, 60), ("hidden", 20, 40), ("hidden", 50, 60), ("exposed", 60, 70), ("exposed", 70, 90),
        ("compute", 90, 95),
    ]  # fmt: skip
    assert account.node.account.ledger.wall == 95


def test_standing_still_until_the_last_is_ready_is_waiting(hands: Hands, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two operations: the other node was 25 later at the first, and earlier at the second."""
    account = account_of(Stopwatch(METER))
    hands.now += 300
    account.operate(60, [Transfer("bucket 0", 40, 70), Transfer("bucket 1", 60, 90)], end=95)
    account.operate(200, [Transfer("all-reduce", 200, 240)], end=240)

    def gather(everybody: list[Any], own: Any, group: object) -> None:
        everybody[0].copy_(own)
        everybody[1].copy_(own)
        everybody[1][1:] += everybody[1].new_tensor([25, -50])

    monkeypatch.setattr("torch.distributed.all_gather", gather)
    group: Any = object()
    account.settle(group, 2)
    assert spans(account) == [
        ("compute", 0, 60), ("hidden", 40, 60), ("waiting", 60, 85), ("exposed", 85, 90), ("compute", 90, 95),
        ("compute", 95, 200), ("exposed", 200, 240),
    ]  # fmt: skip
    assert account.operations == []


def test_clocks_of_several_machines_are_not_compared(hands: Hands, monkeypatch: pytest.MonkeyPatch) -> None:
    account = account_of(Stopwatch(METER))
    hands.now += 100
    account.operate(60, [Transfer("all-reduce", 60, 90)], end=90)

    def gather(everybody: list[Any], own: Any, group: object) -> None:
        everybody[0].copy_(own)
        everybody[1].copy_(own + 7)  # another machine's number, and a later time

    monkeypatch.setattr("torch.distributed.all_gather", gather)
    group: Any = object()
    account.settle(group, 2)
    assert spans(account) == [("compute", 0, 60), ("exposed", 60, 90)]


@pytest.mark.slow
@given(
    starts=st.lists(st.integers(0, 100), min_size=1, max_size=6).map(sorted),
    lengths=st.lists(st.integers(0, 80), min_size=6, max_size=6),
    rest=st.integers(0, 20),
)
def test_an_operation_is_booked_without_gap_or_overlap(starts: list[int], lengths: list[int], rest: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "time", Hands())
        account = account_of(Stopwatch(METER))
    transfers = [Transfer(f"bucket {n}", start, start + lengths[n]) for n, start in enumerate(starts)]
    ready = starts[-1]
    end = max(transfer.end for transfer in transfers) + rest
    account.operate(ready, transfers, end)
    account.settle(None, 1)
    ledger = account.node.account.ledger
    assert ledger.wall == end
    assert ledger.waiting == 0
    busy = {moment for transfer in transfers for moment in range(transfer.start, transfer.end)}
    assert ledger.hidden == len([moment for moment in busy if moment < ready])
    assert ledger.exposed == len([moment for moment in busy if moment >= ready])
    for lane in (True, False):
        own = [span for span in account.node.account.trace.spans if (span.kind == "hidden") == lane]
        assert all(earlier.end <= later.start for earlier, later in pairwise(own))


class SlowGpu:
    """Torch's view of a GPU that computes later than it is told to."""

    def __init__(self, hands: Hands) -> None:
        self.hands, self.free = hands, 0

    def compute(self, duration: int) -> None:
        """Begin a computation that takes this long (ns)."""
        self.free = max(self.free, self.hands.now) + duration

    def synchronize(self, _: object) -> bool:
        self.hands.now = max(self.hands.now, self.free)
        return True

    def event(self, enable_timing: bool) -> Any:
        gpu = self

        class Event:
            def record(self, stream) -> None:
                self.when = max(gpu.free, gpu.hands.now)

            def elapsed_time(self, end: "Event") -> float:
                return (end.when - self.when) / 1e6

        return Event()


@pytest.fixture
def gpu(hands: Hands, monkeypatch: pytest.MonkeyPatch) -> SlowGpu:
    gpu = SlowGpu(hands)
    monkeypatch.setattr(torch.cuda, "Event", gpu.event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: None)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    monkeypatch.setattr(module, "synchronize", gpu.synchronize)
    return gpu


def test_time_on_a_gpu_counts_when_it_passes_there(hands: Hands, gpu: SlowGpu) -> None:
    account = account_of(Stopwatch(METER), torch.device("cuda"))
    gpu.compute(50)
    hands.now += 10
    account.lap("compute")  # the processor is done, the GPU is not
    gpu.compute(30)
    account.lap("exposed")
    assert spans(account) == [], "no step waits for the GPU"
    with account.paused():
        assert spans(account) == [("compute", 0, 50), ("exposed", 50, 80)]
        assert account.watch.now() == 80, "the clock of the run stops when the GPU has finished"
        hands.now += 5
    assert spans(account)[2:] == [("evaluation", 80, 85)]


def test_an_all_reduce_that_has_only_begun_is_not_free(hands: Hands, gpu: SlowGpu) -> None:
    account = account_of(Stopwatch(METER), torch.device("cuda"))
    gpu.compute(50)
    account.lap("compute")
    gpu.compute(40)  # by NCCL
    end = account.timestamp()
    account.later(lambda now: account.operate(50, [Transfer("all-reduce", 50, end.before(now))], end.before(now)))
    account.catch_up()
    account.settle(None, 1)
    assert spans(account) == [("compute", 0, 50), ("exposed", 50, 90)]


def test_many_laps_on_a_gpu_are_booked_together(hands: Hands, gpu: SlowGpu) -> None:
    account = account_of(Stopwatch(METER), torch.device("cuda"))
    for _ in range(module.UNBOOKED - 1):
        hands.now += 1
        account.lap("compute")
    assert spans(account) == []
    hands.now += 1
    account.lap("compute")
    assert account.booked == module.UNBOOKED
