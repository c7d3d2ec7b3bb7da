import json
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.report.charts.axes import Axis, axis, log_ticks, reach, spread
from manyhands.report.charts.figure import BarSegment, bars
from manyhands.report.charts.learning import ACCURACY, EPOCH, MOST_POINTS, TIME, curves, learning_figures
from manyhands.report.document import Figure
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series
from manyhands.utils.measures import LOSS

RowsOf = Callable[[Path], list[Row]]


@pytest.mark.slow
@settings(deadline=None)
@given(
    positions=st.lists(st.floats(0, 240), max_size=14).map(sorted),
    gap=st.floats(1, 15),
)
def test_labels_are_spread_within_the_chart(positions: list[float], gap: float) -> None:
    moved = spread(positions, gap, limit=240)
    assert len(moved) == len(positions)
    assert all(-1e-6 <= position <= 240 + 1e-6 for position in moved)
    assert all(after - before >= gap - 1e-6 for before, after in pairwise(moved))


def test_labels_that_have_room_stay(rows: list[Row]) -> None:
    assert spread([10, 50, 90], gap=15, limit=240) == [10, 50, 90]
    assert spread([50, 50], gap=10, limit=240) == [45, 55]


@settings(deadline=None)
@given(low=st.floats(1e-6, 1e6), decades=st.floats(0, 12))
def test_ticks_are_few_and_inside(low: float, decades: float) -> None:
    high = low * 10**decades
    ticks = log_ticks(low, high)
    assert all(low <= tick <= high for tick in ticks)
    assert ticks == sorted(set(ticks))
    assert len(ticks) <= 8
    assert len(ticks) >= min(2, int(decades))


@pytest.mark.parametrize(
    ("unit", "ends", "ticks"),
    [
        ("", (0.92, 1.98), [1, 1.2, 1.4, 1.6, 1.8]),
        ("", (0.87, 1.52), [1, 1.2, 1.4]),
        ("", (0.0231, 0.0282), [0.024, 0.025, 0.026, 0.027, 0.028]),
        ("", (0.12, 0.95), [0.2, 0.3, 0.5, 0.7]),
        ("×", (0.9, 8.8), [1, 2, 4, 8]),
    ],
)
def test_a_short_logarithmic_axis_has_round_ticks(unit, ends, ticks):
    assert axis("y", Axis(title="y", unit=unit, scale="log"), ends)["axis"]["values"] == ticks


def test_curves_of_high_accuracies_are_not_squeezed_to_the_top():
    cropped = Axis(title="accuracy", unit="share", crops=True)
    assert reach([0.87, 0.98], cropped) == (0.8, 1)
    assert reach([1.0], cropped) == (0.9, 1)
    assert reach([0.1, 0.98], cropped) == reach([0.87, 0.98], ACCURACY) == (0, 1)


def test_the_total_of_a_bar_is_rounded_only_once():
    parts = [
        BarSegment(name="single", part="compute", value=22.0),
        BarSegment(name="single", part="waiting", value=0.04997),
    ]
    assert bars(parts, TIME, totals=True).spec["datasets"]["bars"][-1]["total"] == TIME.write(22.0)


def test_a_curve_is_the_mean_over_the_seeds(series: list[Series]) -> None:
    gossip = next(one for one in series if one.label == "gossip")
    (figure,) = curves([gossip], ACCURACY, EPOCH)
    (line,) = figure.chart.spec["datasets"]["lines"]
    assert line["x"] == list(range(11))
    expected = sum(run.history[5]["test_accuracy"] for run in gossip.runs) / 2
    assert line["y"][5] == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
def test_each_clock_has_its_chart_and_silent_series_no_bytes(series: list[Series]) -> None:
    figures = {figure.key: figure for figure in learning_figures(series)}
    assert list(figures) == [
        *("accuracy_by_epoch", "loss_by_epoch"),
        *("accuracy_by_real_time", "accuracy_by_simulated_time", "loss_by_real_time", "loss_by_simulated_time"),
        *("accuracy_by_bytes", "loss_by_bytes", "train_loss_by_epoch", "consensus_by_epoch"),
    ]
    assert {row[0] for row in figures["loss_by_real_time"].chart.rows} == {"single · real", "all-reduce"}
    assert not any(row[0].startswith("single") for row in figures["accuracy_by_bytes"].chart.rows)
    assert "lowest to highest" in figures["accuracy_by_epoch"].caption
    assert "fedavg 89.95" in figures["accuracy_by_epoch"].chart.alt


def test_one_slow_run_does_not_squeeze_the_others(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name, factor in {"gossip": 1, "local-sgd": 1, "all-reduce": 1, "parameter-server": 20}.items():
        slowed(fake.write_run(tmp_path / name, name), factor)
    series = [row.series for row in rows_of(tmp_path)]
    (figure,) = curves(series, ACCURACY, TIME)
    drawn = {line["series"]: line for line in figure.chart.spec["datasets"]["lines"]}
    ends = {one.label: one.runs[0].history[-1]["seconds"] for one in series}
    end = max(max(line["x"]) for line in drawn.values())
    assert end == pytest.approx(max(ends[name] for name in drawn if "→" not in name), rel=1e-3)
    assert end < ends["parameter-server"] / 4
    cut = drawn["parameter-server →"]
    assert cut["x"][-1] == pytest.approx(end)
    assert cut["y"] == sorted(cut["y"])
    assert "Not shown to the end: parameter-server (until" in figure.caption
    assert len(figure.chart.rows) == sum(len(one.runs[0].history) for one in series)  # the table has all numbers


def test_runs_of_similar_length_are_drawn_whole(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for name, factor in {"gossip": 1, "local-sgd": 1, "parameter-server": 2.5}.items():
        slowed(fake.write_run(tmp_path / name, name), factor)
    series = [row.series for row in rows_of(tmp_path)]
    assert not any("→" in line["series"] for figure in curves(series, ACCURACY, TIME) for line in lines_of(figure))


def slowed(folder: Path, factor: float) -> None:
    """Make a run take longer."""
    rows = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
    rows = [row | {"seconds": factor * (place + place / 100)} for place, row in enumerate(rows)]
    (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def lines_of(figure: Figure) -> list[dict[str, Any]]:
    drawn: list[dict[str, Any]] = figure.chart.spec["datasets"]["lines"]
    return drawn


def test_a_loss_has_a_logarithmic_axis_unless_it_is_negative(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    """A linear axis begins at zero, so the curves of language models would be one line."""
    folder = fake.write_run(tmp_path / "a", "gossip")
    record = fake.read_json(folder / "run.json")
    fake.write_json(folder / "run.json", record | {"metrics": [LOSS.to_json()]})

    def scale() -> str:
        figures = {figure.key: figure for figure in learning_figures([rows_of(tmp_path)[0].series])}
        return str(figures["loss_by_epoch"].chart.spec["encoding"]["y"]["scale"]["type"])

    assert scale() == "log"
    with (folder / "history.jsonl").open("a") as history:
        history.write('{"seconds": 9, "epoch": 6, "test_loss": -1, "bytes": 0}\n')
    assert scale() == "linear"


def test_numbers_that_are_none_leave_gaps(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    folder = fake.write_run(tmp_path / "a", "gossip", status="failed")
    with (folder / "history.jsonl").open("a") as history:
        history.write('{"seconds": 9, "epoch": 6, "test_loss": NaN, "test_accuracy": null, "bytes": 0}\n')
        history.write('{"seconds": 9, "epoch": 7, "test_loss": 0, "test_accuracy": 0.1, "bytes": 1e400}\n')
    figures = {figure.key: figure for figure in learning_figures([rows_of(tmp_path)[0].series])}
    (line,) = figures["loss_by_epoch"].chart.spec["datasets"]["lines"]
    assert line["y"][-2:] == [None, 0]
    assert figures["loss_by_epoch"].chart.rows[-2][-1] == "–"


@pytest.mark.slow
def test_many_points_are_thinned(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.write_run(tmp_path / "a", "gossip", epochs=5000)
    (series,) = [row.series for row in rows_of(tmp_path)]
    (line,) = learning_figures([series])[0].chart.spec["datasets"]["lines"]
    assert MOST_POINTS / 2 <= len(line["x"]) <= MOST_POINTS
    assert line["x"][-1] == 5000


@pytest.mark.slow
def test_only_strategies_whose_nodes_differ_have_a_consensus_distance(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, series: list[Series]
) -> None:
    (figure,) = [figure for figure in learning_figures(series) if figure.key == "consensus_by_epoch"]
    assert {row[0] for row in figure.chart.rows} == {"gossip"}
    assert figure.chart.spec["datasets"]["lines"][0]["y"][0] == 0
    agreeing = fake.write_run(tmp_path / "a", "all-reduce")
    rows = [json.loads(line) | {"consensus": 5e-7} for line in (agreeing / "history.jsonl").read_text().splitlines()]
    (agreeing / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    figures = learning_figures([row.series for row in rows_of(tmp_path)])
    assert figures
    assert not any(figure.key.startswith("consensus") for figure in figures)


def test_what_was_never_measured_is_not_drawn(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    fake.without_accuracy(fake.write_run(tmp_path / "a", "gossip"))
    keys = [figure.key for figure in learning_figures([row.series for row in rows_of(tmp_path)])]
    assert "loss_by_epoch" in keys
    assert not any(key.startswith("accuracy") for key in keys)


def test_no_history_has_no_curves(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    folder = fake.write_run(tmp_path / "a", "gossip")
    (folder / "history.jsonl").unlink()
    assert learning_figures([rows_of(tmp_path)[0].series]) == []
