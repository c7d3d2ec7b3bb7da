"""The training loss of each worker."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from manyhands.report.charts import run_figures
from manyhands.report.charts.figure import RED
from manyhands.report.charts.per_worker import MOST_LINES
from manyhands.report.document import Figure
from manyhands.runs.reading import RunView


def of_run(folder: Path) -> list[Figure]:
    return [figure for figure in run_figures(RunView.read(folder), "run") if figure.key == "run_workers_loss"]


@pytest.mark.slow
def test_every_worker_has_a_line_with_its_name(fake: ModuleType, tmp_path: Path, draw: Callable[[Figure], str]) -> None:
    (figure,) = of_run(fake.with_worker_losses(fake.write_run(tmp_path / "a", "gossip")))
    lines = figure.chart.spec["datasets"]["lines"]
    names = figure.chart.spec["datasets"]["names"]
    assert {name["series"] for name in names} == {"mean", *(f"worker {rank}" for rank in range(8))}
    assert len({(name["colour"], *name["dash"]) for name in names}) == 9
    assert lines[0]["x"] == list(range(1, 11))  # before the first epoch nobody has trained
    assert len(figure.chart.rows) == 8
    assert draw(figure)


def test_of_twenty_workers_the_best_and_the_worst_are_named(fake: ModuleType, tmp_path: Path) -> None:
    (figure,) = of_run(fake.with_worker_losses(fake.write_run(tmp_path / "a", "gossip"), 20))
    data = figure.chart.spec["datasets"]
    assert {name["series"] for name in data["names"]} == {"mean", "worker 0", "worker 19"}
    assert {line["series"] for line in data["lines"] if line["colour"] == RED} == {"worker 18", "worker 19"}


def test_many_workers_are_bands(fake: ModuleType, tmp_path: Path) -> None:
    (figure,) = of_run(fake.with_worker_losses(fake.write_run(tmp_path / "a", "gossip"), MOST_LINES + 1))
    assert [line["series"] for line in figure.chart.spec["datasets"]["lines"]] == ["median", ""]
    assert len(figure.chart.rows) == 10


def test_half_written_rows_are_left_out_and_most_runs_have_none(fake: ModuleType, tmp_path: Path) -> None:
    assert of_run(fake.write_run(tmp_path / "a", "gossip")) == []
    folder = fake.with_worker_losses(fake.write_run(tmp_path / "b", "gossip"))
    lines = (folder / "workers.jsonl").read_text().splitlines()
    (folder / "workers.jsonl").write_text("\n".join([*lines[:3], '{"train_loss": 3}', lines[4], '{"compl']))
    (figure,) = of_run(folder)
    assert figure.chart.spec["datasets"]["lines"][0]["x"] == [1, 2, 4]
    assert "workers.jsonl: line 4 is damaged and ignored" in RunView.read(folder).problems
