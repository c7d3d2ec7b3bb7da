"""A dry run takes the same time and bytes as the run: to the nanosecond, and to the byte."""

import json
from pathlib import Path

import pytest
from table import VARIANTS, Run, craft, specify, task_of, train
from toys import Normed, toy

from manyhands import lab
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.cluster import Processes, Simulated
from manyhands.trainer.specification import Specification
from manyhands.utils.errors import UserError


def uneven(variant: str) -> Specification:
    return specify(
        variant,
        workers=4,
        epochs=3,
        batch_size=9,
        evaluate_every=2,
        cluster=Simulated(jitter=0.3, slow=("0:3",), threads=2, bandwidth="10Mbit/s"),
        optimizer=craft(variant),
        partition=PARTITIONS.parse("iid" if variant.startswith("data-parallel") else "dirichlet:0.7"),
    )


def nanoseconds(seconds: float) -> int:
    return round(seconds * 1e9)


def assert_every_moment_is_on_the_ledger(run: Run) -> None:
    for node in run.ledger["nodes"]:
        seconds = node["seconds"]
        parts = [seconds[part] for part in seconds if part != "hidden_communication"]
        assert len(parts) == 5
        assert sum(map(nanoseconds, parts)) == nanoseconds(run.ledger["seconds"]), node
        assert min(seconds.values()) >= 0
        assert seconds["evaluation"] == 0
    assert run.ledger["wall_seconds"] == run.ledger["seconds"] == run.history[-1]["seconds"]


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_it_takes_what_the_run_takes(variant: str, tmp_path: Path) -> None:
    specification, task = uneven(variant), task_of(variant, Normed, 120)
    result = lab.dry_run(specification, task=task)
    run = train(specification, task, tmp_path / "run")
    assert_every_moment_is_on_the_ledger(run)
    ledgers = {node["rank"]: node for node in run.ledger["nodes"]}
    assert result.seconds == run.ledger["seconds"] > 0
    rows = [(row["completed"], row["seconds"], row["bytes"]) for row in run.history]
    assert [tuple(row) for row in result.rows] == rows
    assert result.samples == run.history[-1]["samples"]
    assert result.ledgers.keys() == ledgers.keys()
    for rank, ledger in result.ledgers.items():
        assert json.loads(json.dumps(ledger.to_json())) == {
            key: value for key, value in ledgers[rank].items() if key not in ("rank", "role")
        }


def test_only_simulated_runs_can_have_a_dry_run() -> None:
    with pytest.raises(UserError, match="a dry run needs a simulated cluster, not processes"):
        lab.dry_run(specify("all-reduce", workers=2, cluster=Processes()), task=toy())
