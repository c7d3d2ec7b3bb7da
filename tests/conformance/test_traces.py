"""Every moment of a node is booked once, in its trace and in its ledger, on both clusters."""

import json
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from table import specify, train
from toys import Normed, toy

from manyhands.nodes.accounts import trace
from manyhands.trainer.options.cluster import Simulated

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from pool import ProcessPool


def assert_lanes_are_whole(folder: Path, ledger: dict[str, Any]) -> None:
    """A node's spans follow each other without a gap, its hidden ones do not overlap, and the ledger has their sums."""
    assert json.loads((folder / "trace.json").read_text())["otherData"]["omitted"] == 0
    spans = trace.decode(json.loads((folder / "trace.json").read_text()))
    assert set(spans) == {node["rank"] for node in ledger["nodes"]}
    for node in ledger["nodes"]:
        for hidden in (False, True):
            own = [span for span in spans[node["rank"]] if (span.kind == "hidden") == hidden]
            gaps = [later.start - earlier.end for earlier, later in pairwise(own)]  # ns, rounded in the file
            assert all(gap >= -1 if hidden else abs(gap) <= 1 for gap in gaps)
            seconds = {part: node["seconds"][part] for part in node["seconds"] if ("hidden" in part) == hidden}
            assert sum(span.end - span.start for span in own) / 1e9 == pytest.approx(sum(seconds.values()), abs=1e-5)


@pytest.mark.parametrize("variant", ["all-reduce", "ad-psgd", "fedavg", "all-reduce:compression=powersgd:2"])
def test_a_simulated_trace_is_the_ledger(variant: str, tmp_path: Path) -> None:
    cluster = Simulated(slow=("1:3",), jitter=0.5, bandwidth="100Mbit/s")
    run = train(specify(variant, 5, cluster=cluster), toy(Normed, 120), tmp_path / "run")
    assert_lanes_are_whole(run.folder, run.ledger)


REAL = [
    "all-reduce",
    "all-reduce:compression=powersgd:2",
    "gossip",
    "local-sgd",
    "parameter-server:consistency=async",
    "peer-gradients:compression=top-k:9",
    "fedavg:fraction=0.5,over_selection=1,deadline=100s",
]


def nodes_agree_with_the_run(ledger: dict[str, Any]) -> bool:
    """Whether each node's time is the run's time, with and without evaluations."""
    for node in ledger["nodes"]:
        seconds = node["seconds"]
        wall = sum(seconds[part] for part in seconds if part != "hidden_communication")
        if wall != pytest.approx(ledger["wall_seconds"], rel=0.02):
            return False
        if wall - seconds["evaluation"] != pytest.approx(ledger["seconds"], rel=0.05):
            return False
    return True


@pytest.mark.parametrize("variant", REAL)
def test_a_real_nodes_time_adds_up_to_the_wall_clock(
    variant: str, tmp_path: Path, pool: Callable[[int], "ProcessPool"]
) -> None:
    """The operating system can delay a node in one run, so try five times. A bug in the ledger fails all five."""
    specification = specify(variant, 2, epochs=60 if "deadline" in variant else 20)  # half of its clients are halted
    specification = replace(specification, evaluate_every=specification.total // 4)  # nodes do not stop at one instant
    for attempt in range(5):
        ledger = pool(specification.nodes).train(specification, toy(Normed), tmp_path / str(attempt)).ledger
        if nodes_agree_with_the_run(ledger):
            break
    else:
        pytest.fail(f"the nodes disagree with the run five times; the last ledger: {ledger}")
    assert ledger["seconds"] < ledger["wall_seconds"]
    compressed = "compression" in variant
    for node in ledger["nodes"]:
        seconds = node["seconds"]
        assert min(seconds.values()) >= 0
        assert min(seconds["compute"], seconds["exposed_communication"], seconds["evaluation"]) > 0
        assert (seconds["compression"] > 0) == (compressed and node["role"] == "worker")
        assert node["bytes"]["algorithmic"] == {"sent": node["bytes_sent"], "received": node["bytes_received"]}
        assert node["bytes"]["measured"] is None
        assert "loopback" in node["bytes"]["measured_why"]


@pytest.mark.parametrize("variant", REAL)
def test_a_real_trace_is_the_ledger(variant: str, tmp_path: Path, pool: Callable[[int], "ProcessPool"]) -> None:
    specification = specify(variant, 2)
    run = pool(specification.nodes).train(specification, toy(Normed), tmp_path / "run")
    assert_lanes_are_whole(run.folder, run.ledger)
