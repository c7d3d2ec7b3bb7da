"""Any recorded quantity against any scale, and what the bands show."""

import csv
import json
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from manyhands.report.contents import Contents
from manyhands.report.document import Figure
from manyhands.report.export import texts_of
from manyhands.report.live.index import Index
from manyhands.report.live.views import Views
from manyhands.report.paper import figures_of
from manyhands.report.renderers import pictures
from manyhands.report.results.series import Bands
from manyhands.studies.comparison import Study
from manyhands.utils.errors import UserError

Json = dict[str, Any]


def rows_in(folder: Path) -> list[Json]:
    return [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]


def write_rows(file: Path, rows: list[Json]) -> None:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


def logging_run(fake: ModuleType, folder: Path, *, rounds: bool = False) -> Path:
    """Four epochs of ten steps, or eight rounds. ``drift`` is logged in the second and fourth row, ``loss`` in all."""
    fake.write_run(folder, "fedavg" if rounds else "gossip", epochs=4)
    rows = rows_in(folder)
    for number, row in enumerate(rows):
        row |= {"round": 2 * number, "completed": 2 * number} if rounds else {"step": 10 * number, "completed": number}
        row["validation_accuracy"] = number / 10
        row["logged"] = {"loss": -1.0 * number} | ({"drift": number / 4} if number in (2, 4) else {})
    write_rows(folder / "history.jsonl", rows)
    return folder


def one_figure(contents: Contents, name: str) -> Figure:
    (figure,) = figures_of(contents, [name])
    return figure


def line_of(contents: Contents, name: str) -> Json:
    line: Json = one_figure(contents, name).chart.spec["datasets"]["lines"][0]
    return line


def test_a_logged_value_is_drawn_by_any_scale_without_gaps(fake: ModuleType, tmp_path: Path) -> None:
    folder = logging_run(fake, tmp_path / "run")
    contents, rows = Contents.read([folder]), rows_in(folder)
    for scale, key in {"step": "step", "epoch": "epoch", "time": "seconds", "bytes": "bytes"}.items():
        line = line_of(contents, f"drift_by_{scale}")
        assert (line["x"], line["y"]) == (pytest.approx([rows[2][key], rows[4][key]]), [0.5, 1.0])
    with pytest.raises(UserError, match="no run has recorded drift by round"):
        figures_of(contents, ["drift_by_round"])


def test_names_that_end_alike_are_different_figures(fake: ModuleType, tmp_path: Path) -> None:
    folder = logging_run(fake, tmp_path / "run")
    contents, rows = Contents.read([folder]), rows_in(folder)
    names = ["accuracy_by_time", "validation_accuracy_by_time", "loss_by_time", "logged_loss_by_time"]
    last = [one.chart.spec["datasets"]["lines"][0]["y"][-1] for one in figures_of(contents, names)]
    assert last == pytest.approx([rows[-1]["test_accuracy"], 0.4, rows[-1]["test_loss"], -4], rel=1e-4)


def test_a_figure_by_round_says_who_has_no_rounds(fake: ModuleType, tmp_path: Path) -> None:
    contents = Contents.read(
        [logging_run(fake, tmp_path / "run", rounds=True), fake.write_run(tmp_path / "1", "single")]
    )
    assert line_of(contents, "accuracy_by_round")["x"] == [0, 2, 4, 6, 8]
    assert "The flat line of single is the final result" in one_figure(contents, "accuracy_by_round").caption
    assert "Not shown, without rounds: single." in one_figure(contents, "train_loss_by_round").caption
    assert {"accuracy_by_round", "drift_by_round"} <= {one.key for one in contents.sections["Learning"]}


def test_logged_values_are_in_the_frame_the_tables_and_the_live_page(fake: ModuleType, tmp_path: Path) -> None:
    contents = Contents.read([logging_run(fake, tmp_path / "run")])
    rows = csv.DictReader(texts_of(contents)["evaluations.csv"].splitlines())
    assert [row["drift"] for row in rows] == ["", "", "0.5", "", "1.0"]
    index = Index(tmp_path)
    index.refresh()
    live = Views(index).run("run", "step")
    assert live["scales"] == ["epoch", "step", "time", "bytes"]
    assert "drift_by_step" in [figure["key"] for figure in live["figures"]]
    pytest.importorskip("pandas")
    study = Study(folder=tmp_path, report=tmp_path, contents=contents)
    assert list(study.frame(history=True)["drift"].dropna()) == [0.5, 1.0]
    (run,) = study.frame().to_dict("records")
    assert (run["drift"], run["logged_loss"]) == (1.0, -4)
    assert run["loss"] > 0


def test_curves_have_the_evaluations_within_epochs(fake: ModuleType, tmp_path: Path) -> None:
    folder = logging_run(fake, tmp_path / "run")
    early = [
        {"completed": step / 10, "epoch": step / 10, "step": step, "test_accuracy": 0.2, "train_loss": 2 / step}
        for step in (2, 4, 8)
    ]
    write_rows(folder / "early.jsonl", early)
    contents = Contents.read([folder])
    assert line_of(contents, "accuracy_by_step")["x"] == [0, 2, 4, 8, 10, 20, 30, 40]
    assert None not in line_of(contents, "consensus_by_step")["y"]
    # The mean over the first epoch covers the same samples as the early rows.
    assert line_of(contents, "train_loss_by_step")["x"] == [2, 4, 8, 20, 30, 40]
    assert line_of(contents, "train_loss_by_epoch")["x"] == [1, 2, 3, 4]


def test_seeds_of_different_lengths_share_the_training_loss_of_their_first_epoch(
    fake: ModuleType, tmp_path: Path
) -> None:
    for seed in (0, 1):
        folder = fake.write_run(tmp_path / str(seed), "single", seed=seed, epochs=3)
        rows = [row | {"completed": number} for number, row in enumerate(rows_in(folder))]
        write_rows(folder / "history.jsonl", rows[: 2 + seed])
        write_rows(folder / "early.jsonl", [{"completed": 0.5, "epoch": 0.5, "train_loss": 1.0 + seed}])
    line = line_of(Contents.read([tmp_path]), "train_loss_by_epoch")
    assert (line["x"], line["y"]) == ([0.5], [1.5])


def test_the_first_chart_shows_the_data_on_which_runs_stop(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.write_run(tmp_path / "run", "gossip", until=0.5)
    validated = {"validation_loss": 1.0, "validation_accuracy": 0.6}
    write_rows(folder / "history.jsonl", [row | validated for row in rows_in(folder)])
    contents = Contents.read([folder])
    first = contents.first_figures[0]
    assert first is not None
    assert first.title.startswith("Validation accuracy by time")
    given = replace(contents, target=contents.rows[0].target)
    assert "the target on validation data" in one_figure(given, "accuracy_by_time").caption


@pytest.mark.slow
def test_dense_early_evaluations_do_not_displace_the_later_ones(fake: ModuleType, tmp_path: Path) -> None:
    folder = logging_run(fake, tmp_path / "run")
    early = [{"completed": step / 999, "epoch": step / 999, "test_accuracy": 0.2} for step in range(1, 999)]
    write_rows(folder / "early.jsonl", early)
    places = line_of(Contents.read([folder]), "accuracy_by_epoch")["x"]
    assert {0, 1, 2, 3, 4} <= set(places)
    assert len(places) < 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bands", "words"), [("std", "standard deviation"), ("range", "lowest to"), ("interval", "95 %")]
)
def test_bands(fake: ModuleType, tmp_path: Path, bands: Bands, words: str) -> None:
    folders = [fake.write_run(tmp_path / str(seed), "gossip", seed=seed, epochs=3) for seed in range(3)]
    values = np.array([[row["test_accuracy"] for row in rows_in(folder)] for folder in folders])
    mean, deviation = values.mean(axis=0), values.std(axis=0, ddof=1)
    low, high = {
        "std": (mean - deviation, mean + deviation),
        "range": (values.min(axis=0), values.max(axis=0)),
        "interval": (mean - 4.30265 * deviation / 3**0.5, mean + 4.30265 * deviation / 3**0.5),
    }[bands]
    contents = replace(Contents.read(folders), bands=bands)
    line = line_of(contents, "accuracy_by_epoch")
    assert [*line["y"], *line["low"], *line["high"]] == pytest.approx([*mean, *low, *high], rel=1e-4)
    assert words in one_figure(contents, "accuracy_by_epoch").caption
    assert set(line_of(replace(contents, bands="none"), "accuracy_by_epoch")["low"]) == {None}


@pytest.mark.slow
def test_a_narrow_figure_has_its_names_above_the_chart(study: Path) -> None:
    figure = one_figure(Contents.read([study]), "accuracy_by_epoch")
    narrow, wide = (pictures._for_paper(figure, width, low=True)["datasets"]["names"] for width in (326, 693))
    assert all(row["pixel"] < 0 for row in narrow)
    assert all(row["pixel"] >= 0 for row in wide)
    assert len({(row["left"], row["pixel"]) for row in narrow}) == len(wide)
