import io
import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pandas
import pytest

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.findings.answers import find_answers
from manyhands.report.renderers.spreadsheet import spreadsheet
from manyhands.report.results.columns import columns_of, first_columns
from manyhands.report.results.rows import Row, summary_rows
from manyhands.report.results.tidy import summary_table
from manyhands.runs.reading import OWN_MODELS, RunView
from manyhands.runs.statistics import Estimate

RowsOf = Callable[[Path], list[Row]]


def test_rows_follow_their_formulas(rows: list[Row]) -> None:
    by_label = {row.series.label: row for row in rows}
    gossip, single = by_label["gossip"], by_label["single · simulated"]
    assert gossip.seconds is not None
    assert single.seconds is not None
    assert gossip.epoch_speedup is not None
    assert gossip.estimate("efficiency") is not None
    assert gossip.epoch_speedup.mean == pytest.approx(single.seconds.mean / gossip.seconds.mean)
    assert gossip.estimate("efficiency").mean == pytest.approx(gossip.epoch_speedup.mean / 8)
    assert gossip.estimate("bytes_per_worker") is not None
    assert gossip.estimate("bytes_per_worker").mean == pytest.approx(1.16e8)
    assert all(row.score is not None and row.score.n == 2 for row in rows)


def test_a_run_without_ledger_or_baseline_has_gaps(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip")
    (tmp_path / "a" / "ledger.json").unlink()
    (row,) = rows_of(tmp_path)
    assert (row.epoch_speedup, row.estimate("bytes_per_worker"), row.estimate("in_communication")) == (None, None, None)
    assert row.score is not None
    assert "–" in [column.text(row) for column in first_columns([row])]


def test_without_a_target_the_columns_have_the_whole_time(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip")
    (row,) = rows_of(tmp_path)
    assert row.target is None
    cells = {column.heading: column.text(row).replace("\u00a0", " ") for column in first_columns([row])}
    assert (cells["Training time"], cells["Sent per worker"]) == ("6.50 s", "116 MB")


def test_figures_to_the_target_are_interpolated(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    """Epoch 4 has 80 %, epoch 5 has 90 %: 85 % is in the middle. The baseline has 90 % after epoch 5 of 4 s each."""
    for name in ("single", "gossip"):
        folder = fake.write_run(tmp_path / name, name)
        history = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
        for row in history:
            row["test_accuracy"] = {4: 0.8, 5: 0.9}.get(row["epoch"], 0.5)
        (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in history))
    single, gossip = summary_rows([RunView.read(tmp_path / name) for name in ("single", "gossip")], 0.85)
    assert gossip.seconds_to_target is not None
    assert gossip.speedup is not None
    assert gossip.estimate("bytes_to_target") is not None
    assert single.seconds_to_target is not None
    assert gossip.seconds_to_target.mean == pytest.approx(4.5 * 0.65)
    assert gossip.speedup.mean == pytest.approx(4.0 / 0.65)
    assert gossip.estimate("bytes_to_target").mean == pytest.approx(4.5 * 1.16e7)


def test_the_clients_own_models_are_marked_and_ranked_apart(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("fedavg", "fedprox", "fedper"):
        fake.write_run(tmp_path / name, name)
    record = fake.read_json(tmp_path / "fedper" / "run.json")
    fake.write_json(tmp_path / "fedper" / "run.json", record | {"facts": {"tested": OWN_MODELS}})
    (found,) = find_answers(rows_of(tmp_path))
    assert sum(column.text(row).endswith("%*") for column in first_columns(found.shown) for row in found.shown) == 1
    assert {row.series.label for row in found.rows} == {"fedavg", "fedprox"}
    assert [reason for reason, _ in found.apart] == ["own models at the clients"]


def test_tasks_with_other_metrics_have_columns_of_their_own(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip")
    other = fake.write_run(tmp_path / "b", "gossip", task="mine/net")
    record = json.loads((other / "run.json").read_text())
    metric = {"name": "loss", "higher_is_better": False, "share": False, "from": "a later version"}
    (other / "run.json").write_text(json.dumps(record | {"metrics": [metric]}))
    rows = rows_of(tmp_path)
    assert "Final test score" in [column.heading for column in columns_of(rows)]
    header, lines = summary_table(rows).plain or ([], [])
    first, second = (dict(zip(header, line, strict=True)) for line in lines)
    assert first["accuracy"] == pytest.approx(0.94, abs=0.02)
    assert (second["accuracy"], second["loss"]) == (None, rows[1].estimate("loss").mean)


@pytest.mark.slow
def test_in_a_saved_table_numbers_have_one_unit_and_names_stay_text() -> None:
    rows = [
        ["=cmd()", numbers.duration(Estimate(0.0123456, 0.002, 3)), numbers.percent(0.97314), "19,300", "2.5 kB/s"],
        ["1,000 µ", numbers.duration(900), numbers.NONE, "7", "@home"],
        ["5\u00a0s", "not reached", numbers.signed(numbers.percent(-0.5)), "", "-"],
    ]
    table = Table(key="any", title="", words="", header=["Name", "Time", "Score", "Samples", "Other"], rows=rows)
    frame = pandas.read_csv(io.BytesIO(spreadsheet(table)))
    assert frame.astype(object).where(frame.notna(), None).to_dict("list") == {
        "Name": ["'=cmd()", "1,000 µ", "5 s"],
        "Time (s)": [0.0123456, 900, None],
        "Time ± (s)": [0.002, None, None],
        "Time, note": [None, None, "not reached"],
        "Score (%)": [97.314, None, -50],
        "Samples": [19300, 7, None],
        "Other": ["2.5 kB/s", "'@home", "'-"],
    }
