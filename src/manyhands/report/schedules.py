"""Schedules of a pipeline as timelines: in the terminal, as a picture, and as a page."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.nodes.accounts.trace import Span
from manyhands.report import numbers
from manyhands.report.builders.sheets import alone, sheet
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.figure import ACTIVITIES
from manyhands.report.charts.timeline import MOST_MOVES, PASSES, Lane, draw_lanes
from manyhands.report.document import Figure, Figures, Sentence, Table, TableColumn
from manyhands.report.files import write_file
from manyhands.report.renderers.terminal_tables import for_terminal
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import wrapped

if TYPE_CHECKING:
    from rich.console import Group
    from rich.text import Text

    from manyhands.strategies.helpers.pipeline_timeline import Computed, PipelineTimeline

FORMATS = ("html", "svg", "png", "pdf")
WIDTH = "7in"
"""of a picture"""
WIDEST = 3
"""the most columns for the shortest move"""
LISTED = 8
"""the most stages whose micro-batches are listed one by one"""
TIME = Axis(title="time", write=numbers.general)
COLUMNS = {
    "Schedule": "",
    "Bubble": "the workers’ idle time / their computing time",
    "Total time": "",
    "Micro-batches held": "the most micro-batches whose activations a stage holds at once",
}
"""of the table, with their meanings"""
LEGEND = "F forward, B backward, W gradient of the weights, . idle. The numbers are micro-batches."


def rows_of(drawn: Sequence["PipelineTimeline"]) -> list[list[str]]:
    """The table below the timelines."""
    return [
        [str(one.schedule), numbers.percent(one.bubble, 1), numbers.general(one.total), _held(one)] for one in drawn
    ]


def _held(one: "PipelineTimeline") -> str:
    held = one.held
    return " ".join(map(numbers.general, held)) if len(held) <= LISTED else f"at most {numbers.general(max(held))}"


# ---- in the terminal


def in_terminal(drawn: Sequence["PipelineTimeline"], width: int) -> "Group":
    """The timelines, all with the same scale and one line per stage, and the table; for ``rich``."""
    from rich.console import Group
    from rich.text import Text

    label = len(f"stage {max(len(one.stages) for one in drawn) - 1}  ")
    shortest = min(time for one in drawn for time in one.durations.by_kind(one.schedule).values())
    room = int((width - label) * shortest / max(one.total for one in drawn))
    scale = max(1, min(room, WIDEST)) / shortest
    lines = []
    for one in drawn:
        lines.append(Text(str(one.schedule), style="bold"))
        for stage, moves in enumerate(one.stages):
            line = Text(f"stage {stage}".ljust(label)) + _line(moves, one.total, scale, width)
            line.truncate(width, overflow="ellipsis")
            lines.append(line)
        lines.append(Text())
    notes = ["… is where the terminal ends: --out draws all of it."] if room < 1 else []
    notes += [LEGEND, *(f"{name}: {meaning}." for name, meaning in COLUMNS.items() if meaning)]
    table = for_terminal([name.lower() for name in COLUMNS], rows_of(drawn))
    return Group(*lines, table, Text(), *(Text(wrapped(note), style="dim") for note in notes))


def _line(moves: Sequence["Computed"], total: float, scale: float, width: int) -> "Text":
    """One stage, with ``scale`` columns for each unit of time, but not many more than ``width``."""
    from rich.text import Text

    def column(time: float) -> int:
        return int(min(time * scale + 0.5, width + 1))

    line = Text()
    for move, start, end in moves:
        line.append("." * (column(start) - len(line)), style="dim")
        name, length = f"{move.kind}{move.part}", column(end) - len(line)
        text = name if len(name) <= length else move.kind[:length]
        line.append(text.ljust(length), style=f"white on {ACTIVITIES[PASSES[move.kind]]}")
    return line.append("." * (column(total) - len(line)), style="dim")


# ---- as a picture and as a page


def write_schedules(drawn: Sequence["PipelineTimeline"], out: Path, command: str) -> Path:
    """Write the timelines into a file, in the format of its name; returns the file. Raises UserError."""
    from manyhands.report.renderers.pictures import Picture

    check_format(out)
    if (moves := sum(len(own) for one in drawn for own in one.stages)) > MOST_MOVES:
        raise UserError(f"--out can draw {MOST_MOVES:,} moves, not {moves:,}: choose fewer stages or micro-batches")
    figure = figure_of(drawn)
    if out.suffix == ".html":
        return write_file(out, _page(drawn, figure, command))
    return Picture.of(figure, WIDTH).save(out)


def check_format(out: Path) -> None:
    """Raise UserError if there is no such format."""
    if out.suffix[1:] not in FORMATS:
        raise UserError(f"--out cannot write {out}: its name must end in .{', .'.join(FORMATS)}")


def figure_of(drawn: Sequence["PipelineTimeline"]) -> Figure:
    """The timelines below each other, on one axis of time."""
    lanes = []
    for one in drawn:
        lanes.append(Lane(str(one.schedule), []))
        for stage, moves in enumerate(one.stages):
            spans = [Span("compute", round(start * 1e9), round(end * 1e9), str(move)) for move, start, end in moves]
            lanes.append(Lane(f"stage {stage}", spans))
    chart = draw_lanes(lanes, 0, round(max(one.total for one in drawn) * 1e9), TIME)
    rows = rows_of(drawn)
    said = "; ".join(f"{name}: bubble {bubble}, total time {total}" for name, bubble, total, _ in rows)
    return Figure(
        key="schedules",
        title="When each worker computes",
        caption="The numbers are micro-batches. Paler: every second chunk of a worker’s model.",
        chart=replace(chart, header=tuple(COLUMNS), rows=rows, alt=f"Timelines. {said}."),
        broad=True,
    )


def _page(drawn: Sequence["PipelineTimeline"], figure: Figure, command: str) -> str:
    from manyhands.report.renderers.page import render_page

    stages, parts = len(drawn[0].stages), 1 + max(move.part for move, _, _ in drawn[0].stages[0])
    best = min(drawn, key=lambda one: one.total)
    times = [(name.replace("_", " "), numbers.general(time)) for name, time in vars(best.durations).items() if time]
    table = Table(
        key=figure.key,
        title="Schedules",
        words="",
        header=list(COLUMNS),
        columns=[TableColumn(meaning=meaning) for meaning in COLUMNS.values()],
        rows=figure.chart.rows,
    )
    finding = (
        f"A step takes {numbers.general(best.total)} units of time with {best.schedule}"
        f"{', the fastest schedule here' if len(drawn) > 1 else ''}. "
        f"The bubble is {numbers.percent(best.bubble, 1)}."
    )
    section = sheet(
        title=f"{numbers.count(stages, 'stage')}, {parts:,} micro-batch{'' if parts == 1 else 'es'}",
        kind="Schedules of a pipeline",
        blocks=[Sentence(finding, "point"), Figures([figure]), table],
        facts=times,
        command=command,
    )
    return render_page(alone(section))
