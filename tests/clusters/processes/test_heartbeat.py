"""Slow nodes, silent nodes and nodes that wait for each other are told apart."""

import threading
from collections.abc import Callable

import pytest
import torch

from emulated_gpu import Event, emulated_gpu
from manyhands.clusters.processes import heartbeat
from manyhands.clusters.processes.heartbeat import USERS_WAIT, Beat, Monitor, beat_of, period, waiting
from manyhands.utils.pytorch import device

WORKS, FOR_0, FOR_1 = Beat(), Beat(7, "waits for node 0"), Beat(3, "waits for node 1")
IN_GROUP = Beat(5, "waits for the other nodes", (0, 1))
IN_OWN_CALL = Beat(USERS_WAIT, "waits in dist.all_reduce() at train.py:9")
HOUR = 3600


def judged(
    beats: Callable[[float], list[Beat | None]], finished: int | None = None, timeout: float = 120
) -> tuple[float, str]:
    """When the run is stopped within an hour, and why. ``beats``: of all nodes at a time; None from a silent one."""
    now = 0.0
    monitor = Monitor({rank: f"node {rank}" for rank in range(len(beats(0)))}, timeout, clock=lambda: now)
    if finished is not None:
        monitor.forget(finished)
    while now < HOUR:
        now += period(timeout)
        if verdict := monitor.verdict():
            return now, verdict
        for rank, beat in enumerate(beats(now)):
            if beat:
                monitor.hear(rank, beat)
    return now, ""


@pytest.mark.parametrize(
    "beats",
    [
        pytest.param(lambda now: [FOR_1, WORKS], id="a long round"),
        pytest.param(lambda now: [IN_GROUP, IN_GROUP, FOR_0], id="an all-reduce over a slow link"),
        pytest.param(lambda now: [IN_OWN_CALL, IN_OWN_CALL], id="the same in the code of a user"),
        pytest.param(lambda now: [FOR_1, Beat(int(now), "waits for node 0")], id="many short waits"),
        pytest.param(lambda now: [FOR_1, WORKS if now % 100 == 0 else None], id="late beats"),
    ],
)
def test_a_healthy_run_may_take_any_time(beats: Callable[[float], list[Beat | None]]) -> None:
    assert judged(beats) == (HOUR, "")


def test_a_silent_node_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    """It was waiting for long when it fell silent, and then the other one waits too: that is no deadlock."""
    verdict = judged(lambda now: [WORKS, FOR_0] if now <= 600 else [FOR_1, None])
    assert verdict == (725, "node 1 is lost: no heartbeat for 120 s (--cluster.timeout)")
    assert capsys.readouterr().err == "manyhands: warning: no heartbeat from node 1 for 20 s; the run stops at 120 s\n"


@pytest.mark.parametrize("first", [FOR_1, IN_GROUP, IN_OWN_CALL])
def test_nodes_that_wait_for_each_other_are_named(first: Beat) -> None:
    when, verdict = judged(lambda now: [first, FOR_0])
    assert 120 <= when <= 135
    assert verdict.endswith(f"for 120 s (--cluster.timeout): node 0 {first.text}; node 1 waits for node 0")


def test_nccl_gets_ten_minutes(capsys: pytest.CaptureFixture[str]) -> None:
    stuck = IN_GROUP._replace(nccl=True)
    when, verdict = judged(lambda now: [stuck, stuck, FOR_0])
    assert 600 <= when <= 615
    assert verdict.startswith("NCCL hangs: nodes 0, 1 have been in one collective operation for 600 s")
    assert capsys.readouterr().err.count("for 120 s; the run stops at 600 s") == 1
    assert judged(lambda now: [stuck, WORKS]) == (HOUR, "")


@pytest.mark.parametrize(("timeout", "limit"), [(15, 600), (1000, 1000)])
def test_only_a_longer_timeout_changes_the_limit_of_nccl(timeout: float, limit: float) -> None:
    def pieces(seconds: float) -> Callable[[float], list[Beat | None]]:
        return lambda now: [IN_GROUP._replace(number=1 + int(now / seconds), nccl=True)] * 2

    assert judged(pieces(limit - 20), timeout=timeout) == (HOUR, "")
    assert f"in one collective operation for {limit} s" in judged(pieces(limit + 20), timeout=timeout)[1]


def test_a_node_with_a_faster_link_may_leave_an_operation_long_before_the_others() -> None:
    slow = Beat(5, "waits for the other nodes", (0, 1, 2), operation=("workers", 8))
    has_left, never_came = (FOR_0._replace(reached={"workers": last, "others": 9}) for last in (8, 7))
    assert judged(lambda now: [slow, slow, has_left]) == (HOUR, "")
    assert judged(lambda now: [slow, slow, never_came])[1].startswith("all nodes have waited for each other")


def test_a_node_that_has_finished_is_neither_lost_nor_of_any_help() -> None:
    assert judged(lambda now: [WORKS, None], finished=1) == (HOUR, "")
    assert judged(lambda now: [FOR_1, None], finished=1)[1].endswith("node 0 waits for node 1")


def test_the_time_in_which_all_were_suspended_does_not_count() -> None:
    times = iter([0, 8 * HOUR])
    assert not Monitor({0: "node 0"}, 120, clock=lambda: next(times)).verdict()


def test_a_node_does_not_wait_while_any_of_its_threads_receives_tensors() -> None:
    node, seen = threading.get_ident(), []

    def receive() -> None:
        with waiting(2, moves=True):
            seen.append(beat_of(node))

    with waiting(1):
        thread = threading.Thread(target=receive)
        thread.start()
        thread.join()
        assert beat_of(node).text == "waits for node 1"
    assert seen == [WORKS] == [beat_of(node)]


def test_a_beat_does_not_disturb_the_recording_of_a_cuda_graph(monkeypatch):
    modes, queried_in = [0], []

    def exchange_mode(pointer):
        modes[0], pointer._obj.value = pointer._obj.value, modes[0]

    monkeypatch.setattr(device, "_capture_mode_function", lambda: exchange_mode)
    monkeypatch.setattr(heartbeat, "_queued", heartbeat._Queued())
    with emulated_gpu() as gpu:
        monkeypatch.setattr(Event, "query", lambda _: queried_in.append(modes[0]))
        heartbeat._queued.add(IN_GROUP, 1000)
        assert heartbeat._queued.oldest()  # the script may have begun a recording that nobody has seen
        assert (queried_in, modes) == ([1], [0])  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL, and then the default again
        gpu.graph = torch.cuda.CUDAGraph()
        assert device.is_recording(gpu.device)
        assert not heartbeat._queued.oldest()
        assert queried_in == [1]
