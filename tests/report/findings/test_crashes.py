"""The table of what crashes cost compares runs that differ in nothing else."""

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

from manyhands.report.findings.crashes import crash_tables
from manyhands.report.results.rows import Row

RowsOf = Callable[[Path], list[Row]]
CRASH = "crash:1@epoch:2,rejoin@epoch:3"


def test_each_strategy_is_compared_with_itself(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "all-reduce"):
        fake.write_run(tmp_path / name, name, partition="iid")
        fake.write_run(tmp_path / f"{name}-crash", name, faults=[CRASH], partition="iid")
    fake.write_run(tmp_path / "other", "gossip", faults=[CRASH], partition="dirichlet:0.1")
    (table,) = crash_tables(rows_of(tmp_path))
    assert CRASH in table.title
    assert sorted(row[0] for row in table.rows) == ["all-reduce", "gossip"]
    assert {row[1:] for row in table.rows} == {("–", "0.00\u00a0pp", "0\u00a0%", "ended before")}  # nobody has crashed


def test_without_a_twin_there_is_no_table(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", faults=[CRASH])
    fake.write_run(tmp_path / "b", "gossip", faults=["drop-out:0.1"])
    assert crash_tables(rows_of(tmp_path)) == []


def test_what_counts_is_also_the_time_while_a_worker_is_away(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    """It crashes after the second evaluation and returns after the fifth; only then is the accuracy lower."""
    for seed in (0, 1):
        fake.write_run(tmp_path / f"usual{seed}", "gossip", seed=seed)
        folder = fake.write_run(tmp_path / f"crash{seed}", "gossip", seed=seed, faults=[CRASH])
        rows = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
        for row in rows[3:6]:
            row["test_accuracy"] -= 0.1
        (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        record = json.loads((folder / "run.json").read_text())
        record["changes"] = [
            {"step": 20, "seconds": rows[2]["seconds"], "crashed": [1], "away": [1]},
            {"step": 50, "seconds": rows[5]["seconds"], "crashed": [], "away": []},
        ]
        (folder / "run.json").write_text(json.dumps(record))
    (table,) = crash_tables(rows_of(tmp_path))
    assert table.rows[0][1:4] == ("−10.00\u00a0pp", "0.00\u00a0pp", "0\u00a0%")
