"""The picture of a run's first steps."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from manyhands.nodes.accounts import trace
from manyhands.nodes.accounts.trace import NodeTrace
from manyhands.report.charts.timeline import MOST_SPANS, timeline_figures
from manyhands.report.document import Figure
from manyhands.report.views import write_report
from manyhands.runs.reading import RunView

MS = 1_000_000
STEP = 20 * MS
"""of `node`: 10 ms of gradient, behind which a bucket is hidden for 4, 6 exposed, 1 of arithmetic, 3 of waiting"""


def node(steps: int, offset: int = 0, first: int = 0, compressed: bool = False) -> NodeTrace:
    kept = NodeTrace()
    kept.add("evaluation", 0, 5 * MS, "evaluation")
    now = 5 * MS + offset
    for number in range(steps):
        late = first if number == 0 else 0
        kept.add("compute", now, now + 10 * MS + late, "gradient")
        now += 10 * MS + late
        kept.add("hidden", now - 4 * MS, now, "bucket 0")
        kept.add("compression" if compressed else "exposed", now, now + 6 * MS, "bucket 1")
        kept.add("compute", now + 6 * MS, now + 7 * MS, "vector arithmetic")
        kept.add("waiting", now + 7 * MS, now + 10 * MS, "for all")
        now += 10 * MS
    kept.add("evaluation", now, now + 100 * MS, "evaluation")
    return kept


def figure_of(folder: Path, traces: list[NodeTrace], workers: int | None = None) -> Figure:
    run = RunView.read(folder)
    content = trace.encode(dict(enumerate(traces)), workers or run.workers, clock=run.clock)
    (folder / "trace.json").write_bytes(content)
    (figure,) = timeline_figures(RunView.read(folder), "run-0")
    return figure


def spans(figure: Figure) -> list[dict[str, Any]]:
    """The rectangles, with their start and end in milliseconds."""
    rows: list[dict[str, Any]] = figure.chart.spec["datasets"]["spans"]
    return [row | {end: round(1000 * row[end], 6) for end in ("start", "end")} for row in rows]


def test_four_steps_are_drawn_of_every_node(fake: ModuleType, tmp_path: Path) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=2), [node(9), node(9)])
    gradients = [(row["start"], row["end"]) for row in spans(figure) if row["name"] == "gradient" and row["top"] < 0]
    assert sorted(gradients) == [(0, 10), (20, 30), (40, 50), (60, 70)]  # milliseconds
    assert max(row["end"] for row in spans(figure)) == 80
    assert {row["part"] for row in spans(figure)} == {
        "compute", "exposed communication", "hidden communication", "waiting"
    }  # fmt: skip
    assert figure.chart.header == ("Node", "Compute", "Exposed communication", "Hidden communication", "Waiting")
    assert [[cell.replace("\u00a0", " ") for cell in row] for row in figure.chart.rows] == [
        [f"worker {rank}", "44.0 ms", "24.0 ms", "16.0 ms", "12.0 ms"] for rank in (0, 1)
    ]
    assert "Overlap = 1 − exposed / (exposed + hidden) = 40\u00a0%" in figure.caption


def test_hidden_communication_lies_below_its_node(fake: ModuleType, tmp_path: Path) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=2), [node(9), node(9)])
    for row in spans(figure):
        place = round(row["middle"])
        inside = row["top"] >= place + 0.2 if row["part"] == "hidden communication" else row["bottom"] <= place + 0.21
        assert inside, row


def test_the_very_first_step_of_a_real_run_is_left_out(fake: ModuleType, tmp_path: Path) -> None:
    slow = [node(9, first=500 * MS), node(9, first=500 * MS)]
    figure = figure_of(fake.write_run(tmp_path / "run", workers=2, clock="real"), slow)
    assert max(row["end"] for row in spans(figure)) == 80
    assert "after the very first one" in figure.caption
    assert "very first" not in figure_of(fake.write_run(tmp_path / "other", workers=2), slow).caption


def test_it_goes_on_until_communication_is_seen_but_not_into_an_evaluation(fake: ModuleType, tmp_path: Path) -> None:
    kept = NodeTrace()
    for number in range(7):
        kept.add("compute", number * MS, (number + 1) * MS, "gradient")
    kept.add("exposed", 7 * MS, 8 * MS, "all-reduce")
    kept.add("compute", 8 * MS, 9 * MS, "gradient")
    kept.add("evaluation", 9 * MS, 900 * MS, "evaluation")
    figure = figure_of(fake.write_run(tmp_path / "run", workers=1), [kept])
    assert [row["end"] for row in spans(figure) if row["name"] == "all-reduce"] == [8]
    assert max(row["end"] for row in spans(figure)) == 9
    assert "evaluation" not in {row["part"] for row in spans(figure)}


@pytest.mark.parametrize("arithmetic", [0, MS // 20])  # too short to see
def test_many_steps_between_two_communications_are_one_bar(fake: ModuleType, tmp_path: Path, arithmetic: int) -> None:
    kept = NodeTrace()
    for number in range(200):
        now = number * MS + number // 50 * MS
        kept.add("compute", now, now + MS - arithmetic, "gradient")
        if arithmetic and number % 50 < 49:
            kept.add("compute", now + MS - arithmetic, now + MS, "vector arithmetic")
        if number % 50 == 49:
            kept.add("exposed", now + MS, now + 2 * MS, "all-reduce")
    figure = figure_of(fake.write_run(tmp_path / "run", workers=8), [kept] * 8)
    computed = [row for row in spans(figure) if row["part"] == "compute"]
    assert {(round(row["start"]), round(row["end"]), row["text"]) for row in computed} == {
        (0, 50, "50\u00a0steps"), (51, 101, "50\u00a0steps")
    }  # fmt: skip
    assert len(computed) == 2 * 8  # no node is left out


def test_servers_are_shown_next_to_many_workers(fake: ModuleType, tmp_path: Path) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=40), [node(3)] * 42)
    names = [row[0] for row in figure.chart.rows]
    assert names == [*(f"worker {rank}" for rank in range(8)), "server 40", "server 41"]
    assert "10 of 42 nodes" in figure.caption
    assert len(spans(figure)) <= MOST_SPANS


def test_compression_has_a_colour_of_its_own(fake: ModuleType, tmp_path: Path) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=1), [node(5, compressed=True)])
    scale = figure.chart.spec["layer"][0]["encoding"]["color"]["scale"]
    assert len(set(scale["range"])) == len(scale["range"]) == len(scale["domain"]) == 4
    assert "compression" in scale["domain"]


def piped(steps: int) -> NodeTrace:
    """A step of 5 ms: two micro-batches of 1 ms forward, waiting, and backward, of which the second chunk is first."""
    kept = NodeTrace()
    for now in range(0, 5 * MS * steps, 5 * MS):
        kept.add("compute", now, now + MS // 2, "F0")  # two layers
        kept.add("compute", now + MS // 2, now + MS, "F0")
        kept.add("compute", now + MS, now + 2 * MS, "F0.1")
        kept.add("waiting", now + 2 * MS, now + 3 * MS, "from 1")
        kept.add("compute", now + 3 * MS, now + 4 * MS, "B0.1")
        kept.add("compute", now + 4 * MS, now + 5 * MS - 10, "W12")
        kept.add("compute", now + 5 * MS - 10, now + 5 * MS, "vector arithmetic")
    return kept


@pytest.mark.slow
def test_a_step_of_a_pipeline_shows_what_happens_to_each_micro_batch(
    fake: ModuleType, tmp_path: Path, draw: Callable[[Figure], str]
) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=2), [piped(3), piped(3)])
    first = [row for row in spans(figure) if row["top"] < 0]
    assert {(row["start"], row["part"], row["text"], row["solid"] == 1) for row in first} == {
        (0, "forward", "0", True),
        (0.5, "forward", "0", True),
        (1, "forward", "0", False),
        (2, "waiting", "", True),
        (3, "backward", "0", False),
        (4, "weight gradient", "12", True),
    }
    assert figure.chart.header == ("Node", "Forward", "Backward", "Weight gradient", "Waiting")
    assert figure.caption.startswith("A step of every node. The numbers are micro-batches. Paler: every second chunk")
    assert ">12</text>" in draw(figure)


@pytest.mark.slow
def test_it_can_be_drawn(fake: ModuleType, tmp_path: Path, draw: Callable[[Figure], str]) -> None:
    figure = figure_of(fake.write_run(tmp_path / "run", workers=3), [node(9, offset=rank * MS) for rank in range(3)])
    svg = draw(figure)
    assert svg.count("worker") >= 3
    assert "gradient" in svg


def test_the_page_shows_it(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.write_run(tmp_path / "run", workers=2)
    figure_of(folder, [node(9), node(9)])
    html = write_report([folder], tmp_path / "report.html").read_text(encoding="utf-8")
    assert 'id="run_timeline"' in html
    assert '<figure class="broad">' in html


@pytest.mark.parametrize("content", [None, "{", "[]", '{"traceEvents": [{"ph": "X"}]}', '{"traceEvents": []}'])
def test_without_a_whole_trace_there_is_no_picture_and_no_complaint(
    content: str | None, fake: ModuleType, tmp_path: Path
) -> None:
    folder = fake.write_run(tmp_path / "run")
    if content is not None:
        (folder / "trace.json").write_text(content)
    run = RunView.read(folder)
    assert timeline_figures(run, "run-0") == []
    assert run.problems == ()


def test_a_trace_without_steps_has_no_picture(fake: ModuleType, tmp_path: Path) -> None:
    folder = fake.write_run(tmp_path / "run", workers=1)
    idle = NodeTrace()
    idle.add("waiting", 0, 5, "for all")
    (folder / "trace.json").write_bytes(trace.encode({0: idle}, 1, clock="simulated"))
    assert timeline_figures(RunView.read(folder), "run-0") == []


def test_a_step_begins_with_acting(fake: ModuleType, tmp_path: Path) -> None:
    worker, actor = NodeTrace(), NodeTrace()
    for start in range(0, 600 * MS, 60 * MS):
        worker.add("acting", start, start + 20 * MS, "acting")
        for gradient in (20, 40):
            worker.add("compute", start + gradient * MS, start + (gradient + 20) * MS, "gradient")
        actor.add("acting", start, start + 60 * MS, "acting")
    figure = figure_of(fake.write_run(tmp_path / "run", workers=2), [worker, actor])
    first = {(row["name"], row["start"]) for row in spans(figure) if row["end"] <= 60}
    assert first == {("acting", 0), ("gradient", 20), ("gradient", 40)}
    assert max(row["end"] for row in spans(figure)) == 240
    assert "Acting:" in figure.caption
