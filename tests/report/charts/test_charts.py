from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from manyhands.report import numbers
from manyhands.report.charts import run_figures, study_figures, times_figures
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.report.results.series import prefixes
from manyhands.report.results.time_to_accuracy import times_tables
from manyhands.runs.reading import RunView

RowsOf = Callable[[Path], list[Row]]
Draw = Callable[[Figure], str]
CIFAR = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")


def all_figures(rows: list[Row]) -> list[Figure]:
    first = rows[0].series.runs[0]
    return [figure for group in study_figures(rows).values() for figure in group] + run_figures(first, "run")


def by_key(rows: list[Row]) -> dict[str, Figure]:
    return {figure.key: figure for figure in all_figures(rows)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "key",
    [
        "accuracy_by_epoch",
        "loss_by_bytes",
        "time_shares",
        "throughput",
        "dirichlet_0_3_8_workers_partition",
        "run_confusion_matrix",
        "run_per_class_accuracy",
    ],
)
def test_a_chart_is_valid_and_can_be_drawn(rows: list[Row], key: str, draw: Draw) -> None:
    assert draw(by_key(rows)[key])


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [1, 2])
def test_charts_of_conditions_are_valid_and_can_be_drawn(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, seeds: int, draw: Draw
) -> None:
    rows = rows_of(fake.conditions(tmp_path, seeds))
    (server,) = [row for row in rows if row.series.label == "parameter-server · iid · slow 0:4"]
    for figure in [
        *times_figures(times_tables(rows)),
        *[figure for figure in all_figures(rows) if figure.key.endswith("consensus_by_epoch")],
        *[figure for figure in run_figures(server.series.runs[0], "run") if figure.key == "run_staleness"],
    ]:
        assert draw(figure)


@pytest.mark.slow
def test_every_chart_has_words_and_numbers(rows: list[Row]) -> None:
    figures = all_figures(rows)
    assert len({figure.key for figure in figures}) == len(figures)
    for figure in figures:
        assert figure.title
        assert figure.caption
        assert len(figure.chart.alt) > 40
        assert figure.chart.rows
        assert all(len(row) == len(figure.chart.header) for row in figure.chart.rows)


@pytest.mark.slow
def test_time_shares_are_the_ledgers(rows: list[Row]) -> None:
    figure = by_key(rows)["time_shares"]
    shares = {row[0]: [float(cell.split("\u00a0")[0]) for cell in row[1:]] for row in figure.chart.rows}
    assert shares["single · real"] == [100, 0, 0]
    assert all(sum(parts) == pytest.approx(100, abs=0.2) for parts in shares.values())
    bars: list[dict[str, Any]] = figure.chart.spec["datasets"]["bars"]
    assert {bar["part"] for bar in bars} == {"compute", "exposed communication", "waiting"}


@pytest.mark.slow
def test_gains_are_bars_for_one_number_of_workers_each(rows: list[Row]) -> None:
    figures = by_key(rows)
    for key, ideal in {"throughput": (2, 8, 8, 8, 8), "efficiency": (1, 1, 1, 1, 1)}.items():
        marks = figures[key].chart.spec["datasets"]["marks"]
        assert [(mark["mark"], mark["x"]) for mark in marks] == [("ideal", value) for value in ideal]
    assert not any("single" in row[0] for row in figures["throughput"].chart.rows)
    gains = {row.series.label: numbers.times(row.speedup) for row in rows if row.speedup and row.series.workers > 1}
    assert {label: gain for label, _, _, gain in figures["speedup"].chart.rows} == gains != {}


def test_throughput_is_lines_for_several_numbers_of_workers(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "single", "single")
    for workers in (2, 4, 8):
        fake.write_run(tmp_path / f"{workers}", "all-reduce", workers=workers)
    figures = by_key(rows_of(tmp_path))
    for key in ("throughput", "efficiency"):
        ideal, line = figures[key].chart.spec["datasets"]["lines"]
        assert (ideal["series"], line["series"]) == ("ideal", "all-reduce")
        assert ideal["x"] == line["x"] == [2, 4, 8]
        assert ideal["y"] == ([2, 4, 8] if key == "throughput" else [1, 1, 1])
    speedups, efficiencies = (figures[key].chart.spec["datasets"]["lines"][1] for key in ("throughput", "efficiency"))
    assert speedups["y"] == pytest.approx(
        [workers * share for workers, share in zip((2, 4, 8), efficiencies["y"], strict=True)], rel=1e-3
    )


@pytest.mark.slow
def test_a_partition_is_drawn_once_for_all_that_share_it(rows: list[Row]) -> None:
    figures = [figure for figure in all_figures(rows) if figure.key.endswith("partition")]
    assert [figure.title.replace("\u00a0", " ") for figure in figures] == [
        "iid, 2 workers",
        "dirichlet:0.3, 8 workers",
    ]
    assert "Used by parameter-server, gossip, local-sgd, fedavg" in figures[1].caption
    assert len(figures[1].chart.rows) == 8


@pytest.mark.slow
def test_a_large_partition_is_cut(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", workers=500, classes=tuple(map(str, range(100))))
    figure = by_key(rows_of(tmp_path))["partition"]
    assert len(figure.chart.rows) == 30
    assert "The chart shows the first 30 workers." in figure.caption


def test_keys_say_what_is_shown_and_are_safe_names_of_files() -> None:
    assert prefixes(["gossip · ring", "fedavg · dirichlet:0.1"]) == ["gossip_ring_", "fedavg_dirichlet_0_1_"]
    assert prefixes(["only one"]) == [""]
    assert prefixes(["../a", "A", "名前", "…"]) == ["a_", "a_no_2_", "other_", "other_no_2_"]
    assert len(set(prefixes(["a", "a no 2", "a", "a"]))) == 4
    assert all(len(prefix) < 100 for prefix in prefixes(["long " * 100, "x" * 300]))


def test_tasks_have_sections_of_their_own(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", task="mnist/mlp")
    fake.write_run(tmp_path / "b", "gossip", task="cifar10/cnn")
    sections = study_figures(rows_of(tmp_path))
    assert "Learning: mnist/mlp" in sections
    assert "Learning: cifar10/cnn" in sections
    keys = [figure.key for group in sections.values() for figure in group]
    assert len(set(keys)) == len(keys)


@pytest.mark.slow
def test_each_condition_has_charts_of_its_own(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    rows = rows_of(fake.conditions(tmp_path))
    sections = study_figures(rows)
    names = ["iid", "iid, slow 0:4", "dirichlet:0.1", "dirichlet:0.1, slow 0:4"]
    assert list(sections) == [f"{part}: {name}" for name in names for part in ("Learning", "Time")] + [
        *("Classes", "Partition of the data")
    ]
    curves = sections["Learning: iid, slow 0:4"][0]
    assert {row[0] for row in curves.chart.rows} == {row.series.strategy for row in rows}
    keys = [figure.key for group in sections.values() for figure in group]
    assert len(set(keys)) == len(keys)
    (figure,) = times_figures(times_tables(rows))
    assert len(figure.chart.rows) == 5 * 4
    drawn = [bar for bar in figure.chart.spec["datasets"]["bars"] if bar["name"].startswith("fedavg")]
    assert [bar["name"] for bar in drawn] == [f"fedavg · {name}" for name in names]
    assert (
        [bar["end"] > 0 for bar in drawn]
        == [bar["text"] != "not reached" for bar in drawn]
        == [True, True, False, False]
    )


def test_one_condition_has_no_picture_of_times(rows: list[Row]) -> None:
    assert times_figures(times_tables(rows)) == []


@pytest.mark.parametrize(("widest", "bars"), [(12, 3), (1000, 3)])
def test_staleness_is_a_histogram_over_all_nodes(fake: ModuleType, tmp_path: Path, widest: int, bars: int) -> None:
    folder = fake.write_run(tmp_path / "a", "ad-psgd")
    ledger = fake.read_json(folder / "ledger.json")
    ledger["nodes"][0]["staleness"] = {"0": 5, str(widest): 2}
    ledger["nodes"][1]["staleness"] = {"0": 5, str(widest // 2): 8}
    fake.write_json(folder / "ledger.json", ledger)
    (figure,) = [one for one in run_figures(RunView.read(folder), "run") if one.key == "run_staleness"]
    assert [row[:2] for row in figure.chart.rows] == [["0", "10"], [f"{widest // 2:,}", "8"], [f"{widest:,}", "2"]]
    drawn = figure.chart.spec["datasets"]["bins"]
    assert len(drawn) == bars
    assert sum(one["size"] for one in drawn) == 20
    assert all(before["end"] <= after["start"] for before, after in pairwise(drawn))
    assert f"Mean {widest * 6 / 20:.3g}." in figure.caption


def test_a_run_shows_its_classes(fake: ModuleType, tmp_path: Path) -> None:
    run = RunView.read(fake.write_run(tmp_path / "a", "gossip", classes=CIFAR))
    confusion, classes = run_figures(run, "run-7")
    assert (confusion.key, classes.key) == ("run-7_confusion_matrix", "run-7_per_class_accuracy")
    assert [row[0] for row in confusion.chart.rows] == list(CIFAR)
    assert classes.chart.rows[0][0] == "airplane"
    assert "predicted as" in confusion.chart.alt
    assert run.evaluation is not None
    drawn = confusion.chart.spec["datasets"]["cells"]
    assert sum(int(cell["text"]) for cell in drawn) == sum(map(sum, run.evaluation["confusion"]))


def test_many_classes_have_no_matrix_and_the_worst_bars(fake: ModuleType, tmp_path: Path) -> None:
    run = RunView.read(fake.write_run(tmp_path / "a", "gossip", classes=tuple(map(str, range(100)))))
    (classes,) = run_figures(run, "run")
    assert len(classes.chart.spec["datasets"]["bars"]) == 30
    assert len(classes.chart.rows) == 100


def test_a_class_without_samples_or_report_is_shown_as_such(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.write_run(tmp_path / "a", "gossip")
    evaluation = fake.read_json(folder / "evaluation.json")
    evaluation["per_class_accuracy"][3] = None
    evaluation["report"] = {"0": {}}
    fake.write_json(folder / "evaluation.json", evaluation)
    _, classes = run_figures(RunView.read(folder), "run")
    assert classes.chart.rows[3][:2] == ["3", "–"]
    assert len(classes.chart.spec["datasets"]["bars"]) == 9
