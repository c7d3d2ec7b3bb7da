"""What runs and studies display, and the figures that an author adjusts."""

import pickle
import re
from contextlib import suppress
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from manyhands import Picture, RunPath, Study, UserError, write_figure
from manyhands.report.charts.adjusting import with_axis
from manyhands.report.paper import figures_of
from manyhands.report.results.columns import first_columns
from manyhands.report.views import write_report


@pytest.fixture(scope="module")
def read(study: Path) -> Study:
    return Study.read(study)


def texts(picture: Picture) -> list[str]:
    return [one.text for one in ElementTree.fromstring(picture.svg).findall(".//{*}text")]


@pytest.mark.slow
def test_a_study_displays_the_answer_of_its_report_and_loads_nothing(read: Study) -> None:
    shown, (answers,) = read._repr_html_(), read.contents.answers
    assert escape(answers.sentence) in shown
    assert all(
        escape(column.text(row)).replace(" ±", "\u00a0±") in shown
        for row in answers.shown
        for column in first_columns(answers.shown)
    )
    assert re.findall(r'(?:src|href)="(\w+)|<script', shown) == ["data"]


def test_a_run_is_a_path_and_a_sentence(read: Study) -> None:
    view = read.runs[0]
    run = RunPath(view.folder)
    assert {run, pickle.loads(pickle.dumps(run)), (run / "run.json").parent} == {view.folder}
    assert f"{100 * view.history[-1]['test_accuracy']:.2f} %" in run.summary
    assert len(repr(view)) < len(str(run)) + 60


def test_a_run_that_failed_at_once_says_why(read: Study) -> None:
    run = read.runs[0]
    failed = replace(run, history=[], early=[], record=run.record | {"status": "failed", "error": "<no memory>"})
    assert "has no results. It has failed: &lt;no memory&gt;" in failed._repr_html_()


@pytest.mark.slow
def test_labels_and_limits_are_in_the_drawing(read: Study, tmp_path: Path) -> None:
    look = {
        "labels": {"gossip": "<G> (ours)"},
        "ylim": (0.5, 0.9),
        "xlim": (1, None),
        "ylabel": "Top-1",
        "xlabel": "Pass",
    }
    picture = read.figure("accuracy_by_epoch", **look)
    written = texts(picture)
    assert [text for text in written if text.endswith("%")] == ["50%", "60%", "70%", "80%", "90%"]
    assert {"Top-1", "Pass"} <= set(written)
    assert "0" not in written
    assert "<G> (ours)" in str(written)
    assert "gossip" not in str(written)
    file = write_figure(read.folder, "accuracy_by_epoch", tmp_path / "a.svg", "6in", **look)
    assert texts(file.picture) == written
    assert file.read_text(encoding="utf-8") == file.picture.svg
    assert "0%" in texts(read.figure("accuracy_by_epoch")), "the study has kept the limits"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["accuracy_by_epoch", "training_curves"])
def test_only_a_target_that_was_given_has_a_line(read: Study, name: str) -> None:
    assert read.contents.rows[0].target, "the report chooses one"
    given = replace(read, contents=replace(read.contents, target=0.8))
    for picture in (read.figure(name), given.figure(name, target=False)):
        assert "target" not in picture.svg
        assert "horizontal" not in picture.caption
    for picture in (read.figure(name, target=0.8), given.figure(name)):
        assert "target" in texts(picture)
        assert "line: 80" in picture.caption


@pytest.mark.parametrize(
    ("name", "look", "error"),
    [
        ("accuracy_by_epoch", {"ylim": (70, 90)}, "write 0.9 for 90 %"),
        ("accuracy_by_epoch", {"ylim": (0.9, 0.7)}, "from a lower to a higher"),
        ("accuracy_by_epoch", {"ylim": 0.7}, "takes two numbers"),
        ("accuracy_by_epoch", {"labels": {"gosip": "G"}}, "choose from .*'gossip'"),
        ("accuracy_by_epoch", {"labels": ["G"]}, "takes a dictionary"),
        ("accuracy_by_epoch", {"labels": {"gossip": "A", "all-reduce": "A"}}, "the same name"),
        ("accuracy_by_epoch", {"colour": "red"}, "no option 'colour'"),
        ("loss_by_epoch", {"ylim": (0, 1)}, "logarithmic"),
        ("training_curves", {"ylim": (0, 1)}, "several charts"),
    ],
)
def test_a_wrong_option_of_a_figure(read: Study, name: str, look: dict[str, Any], error: str) -> None:
    with pytest.raises(UserError, match=error):
        read.figure(name, **look)


@pytest.mark.slow
def test_a_long_label_is_written_whole(read: Study) -> None:
    label = "Gossip with sharpness-aware local steps (ours)"
    assert label in str(texts(read.figure("accuracy_by_epoch", labels={"gossip": label})))


def test_every_kind_of_figure_takes_limits_or_says_why_not(read: Study) -> None:
    figures = figures_of(read.contents, ["all"])
    assert figures
    for figure in figures:
        for channel in ("x", "y"):
            with suppress(UserError):
                assert "[0.25, 0.75]" in str(with_axis(figure, channel, (0.25, 0.75), "title").chart.spec)


@pytest.mark.slow
def test_a_study_says_why_a_run_has_failed(read: Study) -> None:
    first, *others = read.runs
    failed = replace(first, record=first.record | {"status": "failed", "error": "NameError: <modell>"})
    shown = replace(read, contents=replace(read.contents, runs=(failed, *others)))._repr_html_()
    assert f"{first.strategy} has failed: NameError: &lt;modell&gt;" in shown


@pytest.mark.slow
def test_the_speedup_per_epoch_has_that_name(read: Study) -> None:
    assert [one.key for one in figures_of(read.contents, ["speedup_per_epoch"])] == ["speedup_per_epoch"]
    assert texts(read.figure("speedup_per_epoch")) == texts(read.figure("throughput"))


@pytest.mark.slow
def test_a_report_takes_one_folder_as_text(read: Study, tmp_path: Path) -> None:
    assert write_report(str(read.runs[0].folder), str(tmp_path / "one.html")).exists()
