"""Every moment of a node is booked once, in its trace and in its ledger, on both clusters."""

import json
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import leaping_clock
import pytest
from leaping_clock import HOUR, Leaping
from table import specify, train
from toys import Normed, toy

from manyhands.nodes.accounts import trace
from manyhands.trainer.options.cluster import Simulated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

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


def hours(seconds: float) -> int:
    return round(seconds / HOUR)


@pytest.mark.parametrize("variant", REAL)
def test_a_real_node_books_every_moment_once(
    variant: str, tmp_path: Path, pool: Callable[[int], "ProcessPool"]
) -> None:
    """The trace shows a gap or an overlap between two spans. The hours show one at an end, and time of a wrong kind."""
    specification = specify(variant, 2, kernels="torch", evaluate_early=False)
    processes = pool(specification.nodes)
    processes.call(leaping_clock.install)
    run = processes.train(specification, toy(Leaping, 64), tmp_path / "run")
    ledger, passes = run.ledger, processes.call(leaping_clock.remove)
    assert_lanes_are_whole(run.folder, ledger)

    for node, own in zip(ledger["nodes"], passes, strict=True):
        spent = {kind: hours(seconds) for kind, seconds in node["seconds"].items() if kind != "hidden_communication"}
        assert Counter(spent) == own
    assert sum(own["compute"] for own in passes) * specification.batch_size == run.history[-1]["samples"] > 0
    assert hours(ledger["wall_seconds"]) == max(own.total() for own in passes)
    lead = passes[-1 if specification.strategy.servers else 0]
    assert lead["evaluation"] > 0
    assert hours(ledger["seconds"]) == lead["compute"], "the clock of the run stops for evaluations"


@pytest.mark.parametrize(
    "variant", ["all-reduce:compression=powersgd:2", "gossip", "parameter-server:consistency=async"]
)
def test_a_real_trace_is_the_ledger(variant: str, tmp_path: Path, pool: Callable[[int], "ProcessPool"]) -> None:
    """With the real clock, by which nodes can tell who has waited for whom."""
    specification = specify(variant, 2)
    run = pool(specification.nodes).train(specification, toy(Normed, 128), tmp_path / "run")
    ledger = run.ledger
    assert_lanes_are_whole(run.folder, ledger)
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
