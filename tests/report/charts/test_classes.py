"""What the models get wrong."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.charts.classes import MOST_CLASSES, MOST_PAIRS, class_figures, confused_figures
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series
from manyhands.runs.reading import RunView

RowsOf = Callable[[Path], list[Row]]
Draw = Callable[[Figure], str]


@pytest.mark.slow
def test_each_class_of_each_series_has_its_mean_over_the_seeds(series: list[Series], draw: Draw) -> None:
    (figure,) = class_figures(series)
    assert len(figure.chart.rows) == 7
    first = series[0]
    values = [run.evaluation["per_class_accuracy"][3] for run in first.runs if run.evaluation]
    (cell,) = [
        cell
        for cell in figure.chart.spec["datasets"]["cells"]
        if (cell["down"], cell["across"]) == (first.label, "3")
    ]  # fmt: skip
    assert int(cell["text"]) == pytest.approx(100 * sum(values) / len(values), abs=0.5)
    assert "a mean over the seeds" in figure.caption
    assert draw(figure).startswith("<svg")


@pytest.mark.slow
def test_of_very_many_classes_the_least_accurate_are_drawn(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name in ("gossip", "fedavg"):
        fake.write_run(tmp_path / name, name, classes=tuple(f"class {place}" for place in range(100)))
    (figure,) = class_figures([row.series for row in rows_of(tmp_path)])
    assert len({cell["across"] for cell in figure.chart.spec["datasets"]["cells"]}) == MOST_CLASSES
    assert len(figure.chart.rows[0]) == 101
    assert "least accurate of 100" in figure.caption


def test_series_with_other_classes_are_not_in_the_picture(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip")
    fake.write_run(tmp_path / "b", "fedavg", classes=("x", "y"))
    (figure,) = class_figures([row.series for row in rows_of(tmp_path)])
    assert [row[0] for row in figure.chart.rows] == ["gossip"]


@pytest.mark.slow
def test_one_panel_shows_the_classes_that_all_series_confuse(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw
) -> None:
    runs = [fake.with_mistakes(fake.write_run(tmp_path / name, name)) for name in ("fedavg", "local-sgd")]
    fake.write_run(tmp_path / "b", "gossip")  # without pictures
    (figure,) = confused_figures([row.series for row in rows_of(tmp_path)])
    assert [row[0] for row in figure.chart.rows] == ["fedavg", "local-sgd"]
    assert len(figure.chart.header) == 1 + MOST_PAIRS
    evaluations = [fake.read_json(run / "evaluation.json") for run in runs]
    for place, name in enumerate(figure.chart.header[1:], 1):
        true, predicted = map(int, name.split(" → "))
        counts = [evaluation["confusion"][true][predicted] for evaluation in evaluations]
        assert [row[place] for row in figure.chart.rows] == list(map(str, counts))
        assert sum(counts) >= max(pair["count"] for pair in evaluations[0]["confused"][MOST_PAIRS:])
    tiles = figure.chart.spec["datasets"]["tiles"]
    assert {tile["across"] for tile in tiles} == set(figure.chart.header[1:])
    assert draw(figure).count("<image") == len(tiles)


def test_confused_classes_are_means_over_the_seeds(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    runs = [fake.with_mistakes(fake.write_run(tmp_path / str(seed), "fedavg", seed=seed)) for seed in range(2)]
    (figure,) = confused_figures([row.series for row in rows_of(tmp_path)])
    true, predicted = map(int, figure.chart.header[1].split(" → "))
    counts = [fake.read_json(run / "evaluation.json")["confusion"][true][predicted] for run in runs]
    assert float(figure.chart.rows[0][1]) == round(sum(counts) / 2)
    assert "a rounded mean over the seeds" in figure.caption


@pytest.mark.parametrize(
    "change",
    [{"true": 99}, {"predicted": "1"}, {"count": None}, {"images": ['"><script>']}, {"images": [3]}],
)
def test_damaged_pairs_are_named(fake: ModuleType, tmp_path: Path, change: dict[str, object]) -> None:
    run = fake.with_mistakes(fake.write_run(tmp_path / "a", "gossip"))
    evaluation = fake.read_json(run / "evaluation.json")
    evaluation["confused"][0] |= change
    fake.write_json(run / "evaluation.json", evaluation)
    assert "evaluation.json is damaged and ignored" in RunView.read(run).problems


@pytest.mark.slow
def test_cells_without_room_for_numbers_have_a_scale(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, draw: Draw
) -> None:
    run = fake.write_run(tmp_path / "a", classes=tuple("abcdefghijklmnop"))
    (figure,) = class_figures([row.series for row in rows_of(run)])
    lowest = min(fake.read_json(run / "evaluation.json")["per_class_accuracy"])
    svg = draw(figure)
    assert all(f">{100 * end:.1f}\u00a0%<" in svg for end in (lowest, 1))
