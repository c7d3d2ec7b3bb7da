"""The five figures that coursework asks for: what they show, and how they choose from many runs."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.charts.coursework import COURSEWORK, MOST, MOST_MATRICES, class_results, coursework_figures
from manyhands.report.charts.sweeps import Sweep
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row

RowsOf = Callable[[Path], list[Row]]


def by_key(rows: list[Row]) -> dict[str, Figure]:
    return {figure.key: figure for figure in coursework_figures(rows)}


def titles(figure: Figure) -> list[str]:
    return [one.title for one in (figure, *figure.more)][1:]


@pytest.mark.slow
def test_each_has_its_charts_and_can_be_drawn(rows: list[Row], draw: Callable[[Figure], str]) -> None:
    figures = by_key(rows)
    assert set(figures) == set(COURSEWORK)
    assert titles(figures["training_curves"]) == ["Test loss by epoch", "Training loss by epoch"]
    assert titles(figures["speedup_analysis"]) == ["Scaling efficiency", "Where the workers’ time goes"]
    assert [title.partition(" ")[0] for title in titles(figures["baseline_vs_distributed_comparison"])] == [
        *("Training", "Speedup", "Throughput,")
    ]
    for figure in figures.values():
        for one in (figure, *figure.more):
            draw(one)


@pytest.mark.slow
def test_confusions_are_added_up_over_the_seeds(rows: list[Row]) -> None:
    figure = by_key(rows)["confusion_matrix"]
    label = figure.chart.spec["title"]
    (series,) = [row.series for row in rows if row.series.label == label]
    assert len(series.runs) == 2
    total = sum(run.evaluation["confusion"][0][0] for run in series.runs if run.evaluation)
    assert figure.chart.rows[0][1] == f"{total:,}"
    assert "added up over the seeds" in figure.caption


@pytest.mark.slow
def test_of_many_strategies_they_show_one_worker_and_the_most_accurate(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf
) -> None:
    fake.write_run(tmp_path / "single", "single")
    for place in range(MOST + 2):
        fake.write_run(tmp_path / f"{place}", f"mine-{place}")
    rows = rows_of(tmp_path)
    figures = by_key(rows)
    bars = [row[0] for row in figures["baseline_vs_distributed_comparison"].chart.rows]
    assert bars[0] == "single"
    assert len(bars) == MOST
    best = sorted((row.score.mean for row in rows[1:] if row.score), reverse=True)[MOST - 2]
    assert all(row.score and row.score.mean >= best for row in rows[1:] if row.series.label in bars)
    matrices = figures["confusion_matrix"]
    assert 1 + len(matrices.more) == MOST_MATRICES
    assert f"Shown are {MOST_MATRICES} of {len(rows)} series" in matrices.caption


def test_a_scaling_study_shows_every_number_of_workers(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "single", "single")
    for workers in (2, 4, 8):
        fake.write_run(tmp_path / f"{workers}", "all-reduce", workers=workers)
    figures = by_key(rows_of(tmp_path))
    curves = figures["training_curves"]
    for one in (curves, *curves.more):
        colours = {row["series"]: row["colour"] for row in one.chart.spec["datasets"]["names"]}
        assert colours.keys() == {"single", *(f"all-reduce · {workers} workers" for workers in (2, 4, 8))}
        assert len(set(colours.values())) == 4
    assert len(figures["speedup_analysis"].more[-1].chart.rows) == 4
    assert figures["speedup_analysis"].chart.spec["datasets"]["lines"][1]["x"] == [2, 4, 8]


@pytest.mark.parametrize("classes", [2, 40])
def test_many_classes_have_no_matrix(fake: ModuleType, tmp_path: Path, rows_of: RowsOf, classes: int) -> None:
    run = fake.write_run(tmp_path / "run", "gossip", classes=tuple(map(str, range(classes))))
    if classes > 2:
        fake.with_mistakes(run)
    figure = by_key(rows_of(tmp_path))["confusion_matrix"]
    assert figure.title == ("Confusion matrices" if classes == 2 else "Most confused classes")
    assert (len(figure.chart.header) == classes + 1) == (classes == 2)


def test_simulated_and_real_runs_are_shown_together(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "real", "gossip", clock="real", partition="iid")
    for workers in (2, 4):
        fake.write_run(tmp_path / f"{workers}", workers=workers)
    rows, names = rows_of(tmp_path), {"gossip", "all-reduce · 2 workers", "all-reduce · 4 workers"}
    figures = by_key(rows)
    matrices = figures.pop("confusion_matrix")
    assert {one.chart.spec["title"] for one in (matrices, *matrices.more)} == names
    swept = {one.key: one for one in Sweep.of(rows).figures}
    for figure in (*figures.values(), swept["accuracy_by_epoch"]):
        assert {row[0] for row in figure.chart.rows} == names
    assert "Times are measured for gossip, and otherwise simulated." in figures["speedup_analysis"].caption
    assert {row[0] for row in swept["accuracy_by_workers"].chart.rows} == {"gossip", "all-reduce"}
    assert {row[0] for row in swept["epoch_time_by_workers"].chart.rows} == {"all-reduce"}


def test_a_pdf_shows_all_of_a_hundred_classes(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    run = fake.write_run(tmp_path / "run", classes=tuple(map(str, range(100))))
    accuracies = fake.read_json(run / "evaluation.json")["per_class_accuracy"]
    worst, ranked, matrix = (one.chart for one in class_results(rows_of(tmp_path)))
    named = [accuracies[int(cell["across"])] for cell in worst.spec["datasets"]["cells"]]
    assert sorted(named) == sorted(accuracies)[:12]
    assert ranked.spec["datasets"]["lines"][0]["y"] == pytest.approx(sorted(accuracies, reverse=True), abs=1e-4)
    assert len(matrix.rows) == 100


@pytest.mark.parametrize("target", [None, 0.999])
def test_without_a_time_to_a_target_the_comparison_has_the_training_time(fake, tmp_path, rows_of, target):
    for name in ("single", "all-reduce"):
        fake.write_run(tmp_path / name, name, workers=8, epochs=2)
    figure = by_key(rows_of(tmp_path, target))["baseline_vs_distributed_comparison"]
    assert titles(figure) == ["Training time, simulated", "Speedup", "Throughput, simulated"]
    times, speedups, _ = ([bar["end"] for bar in one.chart.spec["datasets"]["bars"]] for one in figure.more)
    assert times == pytest.approx([8.0, 1.44])
    assert speedups == pytest.approx([1.0, 8.0 / 1.44], rel=1e-3)
