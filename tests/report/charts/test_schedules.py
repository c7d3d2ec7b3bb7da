"""Schedules of a pipeline in the terminal, as a picture and as a page."""

from collections.abc import Callable
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console

from manyhands.report.document import Figure
from manyhands.report.schedules import figure_of, in_terminal, write_schedules
from manyhands.strategies.helpers.pipeline_timeline import Durations, PipelineTimeline, timeline
from manyhands.strategies.pipeline_schedules import GPipe, Interleaved, PipelineSchedule, ZeroBubble
from manyhands.utils.errors import UserError


def drawn(*schedules: PipelineSchedule, stages: int = 2, parts: int = 3, **times: float) -> list[PipelineTimeline]:
    return [timeline(schedule, stages, parts, Durations(**times)) for schedule in schedules]


def printed(shown: list[PipelineTimeline], width: int = 80) -> list[str]:
    console = Console(file=StringIO(), width=width)
    console.print(in_terminal(shown, width))
    assert isinstance(console.file, StringIO)
    return [line.rstrip() for line in console.file.getvalue().splitlines()]


def test_a_line_for_each_stage_and_a_column_for_each_unit_of_time() -> None:
    shown = drawn(GPipe(), ZeroBubble())
    assert printed(shown, width=33)[:7] == [
        "gpipe",
        "stage 0  F0F1F2......B0  B1  B2",
        "stage 1  ..F0F1F2B0  B1  B2  ....",
        "",
        "zero-bubble",
        "stage 0  F0F1..B0W0F2B1W1B2W2",
        "stage 1  ..F0B0F1B1W0F2B2W1W2",
    ]
    assert [line.split() for line in printed(shown) if line.startswith(("gpipe ", "zero-bubble "))] == [
        ["gpipe", "33.3", "%", "12", "3", "3"],
        ["zero-bubble", "11.1", "%", "10", "2", "2"],
    ]


def test_a_timeline_that_is_too_wide_ends_in_an_ellipsis() -> None:
    lines = printed(drawn(GPipe(), parts=1000, send=1e6), width=60)
    assert [len(line) for line in lines[1:3]] == [60, 60]
    assert lines[1].endswith("…")
    assert "… is where the terminal ends: --out draws all of it." in lines


@pytest.mark.slow
def test_the_picture_has_all_schedules_on_one_axis(draw: Callable[[Figure], str]) -> None:
    figure = figure_of(drawn(GPipe(), Interleaved()))
    moves = figure.chart.spec["datasets"]["spans"]
    assert len(moves) == 2 * 3 * 2 + 2 * 3 * 2 * 2
    assert max(move["end"] for move in moves) == 12
    svg = draw(figure)
    assert all(text in svg for text in ("gpipe", "interleaved", "stage 1", "forward", "backward"))
    assert "weight gradient" not in svg


@pytest.mark.slow
@pytest.mark.parametrize(("name", "start"), [("a.html", b"<!doctype html>"), ("a.svg", b"<svg"), ("a.pdf", b"%PDF")])
def test_files(name: str, start: bytes, tmp_path: Path) -> None:
    file = write_schedules(drawn(GPipe()), tmp_path / name, "manyhands schedule gpipe")
    assert file.read_bytes().startswith(start)
    if file.suffix == ".html":
        page = file.read_text(encoding="utf-8")
        assert "A step takes 12 units of time with gpipe. The bubble is 33.3" in page
        assert "<code>manyhands schedule gpipe</code>" in page


@pytest.mark.slow
def test_more_than_a_picture_can_show(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--out can draw 4,000 moves, not 8,000: choose fewer"):
        write_schedules(drawn(GPipe(), parts=2000), tmp_path / "a.svg", "")
