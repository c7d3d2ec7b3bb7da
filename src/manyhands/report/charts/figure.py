"""Figures, and the charts that they show: `lines`, `bars` and `histogram`. This file decides how charts look.

A chart is a specification in Vega-Lite (https://vega.github.io/vega-lite/docs) with its data. Each row of the data says
how it is drawn, for example in which colour.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from manyhands.report.cells import Label
from manyhands.report.charts.axes import Axis, axis, names_axis, pointed_at, reach, spread, two_lines
from manyhands.report.colours import INK
from manyhands.report.document import Chart
from manyhands.report.numbers import Number, mean
from manyhands.runs.statistics import Estimate, TwoSeeds
from manyhands.utils.config.json_files import Json

BLUE, RED, GREY = "#2f6db3", "#d9541e", "#7d828a"  # legible on light and dark pages, and below white text
SLATE, LAVENDER = "#59667b", "#7482c6"
ACTIVITIES = {
    "forward": SLATE,
    "backward": LAVENDER,
    "weight gradient": "#c08a00",
    "compute": SLATE,
    "acting": LAVENDER,
    "compression": "#b0284a",
    "exposed communication": RED,
    "hidden communication": "#f2a07e",
    "waiting": "rgba(127,136,148,0.3)",
    "evaluation": "rgba(127,136,148,0.14)",
}
"""what a node spends its time on, and the colour that it has in every chart. No strategy has one of these"""
ACTING = "Acting: the worker takes steps in its environments."
DASHES = (
    [1, 0],
    [6, 4],
    [2, 3],
    [8, 3, 2, 3],
    [14, 4],
    [12, 3, 4, 3],
    [10, 3, 2, 3, 2, 3],
)  # of lines that share a colour
SHAPES = ("M0,-1V1", "circle", "triangle-up", "square", "diamond", "cross", "triangle-down")  # the first is a tick
HEIGHT, WIDTH = 240, 270  # pixels: of lines, and of a heat map, which fits on a phone with its names
BAR, ROW, NAME = 14, 26, 15  # pixels: height of a bar, of the row around it, and of the name of a line
MARK = 11  # pixels between two marks of a bar
_TEXT = {"labelFontSize": 11, "titleFontSize": 11, "titleFontWeight": "normal", "labelColor": INK, "titleColor": INK}
THEME: Json = {
    "background": "transparent",
    "font": "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', 'Liberation Sans', Arial, sans-serif",
    "padding": {"left": 2, "top": 6, "right": 6, "bottom": 2},
    "view": {"stroke": None},
    "axis": {
        **_TEXT,
        "labelOpacity": 0.75,
        "titleOpacity": 0.75,
        "labelPadding": 4,
        "titlePadding": 8,
        "gridColor": INK,
        "gridOpacity": 0.1,
        "domainColor": INK,
        "domainOpacity": 0.3,
        "tickColor": INK,
        "tickOpacity": 0.3,
        "tickSize": 4,
        "labelFlush": False,
    },
    "legend": {**_TEXT, "title": None, "orient": "top", "columns": 4, "labelLimit": 260},
    "text": {"fill": INK, "fontSize": 11},
    "line": {"strokeCap": "round", "strokeJoin": "round"},
}
"""Vega's configuration for all charts. Ink has the colour of the text on the page, which may be light or dark."""


ONCE = dict.fromkeys(("x", "y", "start"), 1)  # Vega-Lite ignores rows without a place on the axes of other layers


def layer(mark: str, encoding: Json, *, data: str = "", where: str = "", **options: Any) -> Json:
    """One kind of mark in a chart, for the rows of ``data`` for which ``where`` is true; "once" has a single row."""
    made: Json = {"mark": {"type": mark, **options}, "encoding": encoding}
    made |= {"data": {"values": [ONCE]} if data == "once" else {"name": data}} if data else {}
    return made | ({"transform": [{"filter": where}]} if where else {})


def as_is(name: str) -> Json:
    """The encoding of a colour, an opacity or a width that the data contain."""
    return {"field": name, "type": "ordinal", "scale": None}


# ---- lines


class Point(NamedTuple):
    """``low`` and ``high`` are the ends of the interval around ``y``; an `Estimate` has its own. None leaves a gap."""

    x: float
    y: Number
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, kw_only=True)
class Line:
    """One line of a chart. A thin one is for comparison, such as an ideal: its name and numbers are not written."""

    name: str
    points: Sequence[Point]
    colour: str = BLUE
    dash: int = 0  # its place among the lines of the same colour
    thin: bool = False
    joined: bool = True  # whether a line joins the dots


def lines(drawn: Sequence[Line], x: Axis, y: Axis, *, each: str = "Series") -> Chart:
    """Lines with their names at the right and with their intervals. ``each`` is what one line stands for."""
    shown, scattered = [line for line in drawn if not line.thin], not all(line.joined for line in drawn)
    rows = [_line(line, x, y, faint=len(drawn) - len(shown) > 20) for line in drawn]
    places = [place for row in rows for place in row["x"]]
    # Wide intervals must not flatten the lines, except those of thin lines, which are there for their intervals.
    values = [
        value for row in rows for name in ("y", "low", "high")[: 3 if row["width"] == 1 else 1] for value in row[name]
    ]
    # Ranges and quartiles are values that were measured, so they are shown whole.
    ranges = [end for line in shown for point in line.points for end in (point.low, point.high) if end is not None]
    values += [end for end in ranges if end > 0 or y.scale == "linear"]
    ends = reach([value for value in values if value is not None], y, 1.1)
    up = axis("y", y, ends) | ({} if scattered else {"title": None})  # the titles of the other figures name it
    interval, layers = {"y": up | {"field": "low"}, "y2": {"field": "high"}}, []
    if any(value is not None for row in rows for value in row["low"]):
        layers.append(layer("area", interval, where="datum.dot == 0", opacity=0.14, clip=True))
        layers.append(layer("rule", interval, where="datum.dot > 0", opacity=0.45, clip=True))
    if ends[0] < 0:
        zero = {"y": {"datum": 0}, "x": {"value": 0}, "x2": {"value": "width"}, "color": {"value": INK}}
        layers.append(layer("rule", zero, data="once", opacity=0.4))
    style = {"strokeDash": as_is("dash"), "strokeWidth": as_is("width"), "opacity": as_is("solid")}
    pointed = [{"field": "series", "title": each.lower()}, pointed_at("x", x), pointed_at("y", y)]
    layers.append(layer("line", style, clip=True))
    layers.append(layer("point", {"opacity": as_is("dot"), "tooltip": pointed}, filled=True, size=45))
    named_lines = len(shown) + sum("lines" in row for row in rows)
    height = max(HEIGHT, NAME * named_lines) if not scattered else HEIGHT
    names = line_names(
        [row for row in rows if row["width"] == 2 and row["series"]], ends, height, log=y.scale != "linear"
    )
    across = axis("x", x, reach(places, x, 1.15 if scattered else 1.0), places, grid=scattered)
    last = ", ".join(f"{line.name} {y.write(line.points[-1].y)}".strip() for line in shown if line.points)
    first = 0 if any(line.name for line in shown) else 1  # column of the table
    return Chart(
        spec={
            "width": "container",
            "height": height,
            "data": {"name": "lines"},
            "transform": [{"flatten": ["x", "y", "low", "high"]}],
            "encoding": {"x": across, "y": up, "color": as_is("colour"), "detail": {"field": "series"}},
            "layer": layers + (_NAMES if names else []),
            "datasets": {"lines": rows} | ({"names": names} if names else {}),
        },
        alt=f"{y.title} against {x.title}{'' if scattered else ', at the end of each line'}: {last}.",
        header=(each, x.title.capitalize(), y.title)[first:],
        rows=[[line.name, x.write(point.x), y.write(point.y)][first:] for line in shown for point in line.points],
        measure=y.title,
    )


_AT_END = {"x": {"value": "width"}, "y": {"field": "pixel", "type": "quantitative", "scale": None, "axis": None}}
_PIECE = _AT_END | {"x2": {"value": "width"}, "strokeDash": as_is("dash")}
_TEXTS = _AT_END | {"text": {"value": {"expr": "datum.lines || datum.series"}}, "color": {"value": INK}}
_NAMES = [
    layer("rule", _PIECE, data="names", strokeWidth=2, xOffset=6, x2Offset=22),
    layer("text", _TEXTS, data="names", align="left", dx=27, limit=170),
]
"""the name of each line, after a piece of it"""


def _line(line: Line, x: Axis, y: Axis, *, faint: bool) -> Json:
    """A line with all its points as one row of the data."""
    points = [_numbers(point, log=y.scale != "linear") for point in line.points]
    columns = list(zip(*points, strict=True)) or [()] * 4
    return {
        "series": line.name,
        **_on_two_lines(line.name),
        "colour": line.colour,
        "dash": DASHES[line.dash % len(DASHES)],
        "width": 0 if not line.joined else 1 if line.thin else 2,
        "solid": 1 if not line.thin else 0.3 if faint else 0.6,
        "dot": 0.7 if not line.joined else int(not line.thin and (x.scale == "steps" or len(points) == 1)),
        **{name: list(map(_short, column)) for name, column in zip(("x", "y", "low", "high"), columns, strict=True)},
    }


def _on_two_lines(name: str) -> Json:
    """Give a status a line of its own in the legend, because the end of a long name is cut."""
    label = Label.of(name)
    return {"lines": [label.bare, f"({label.status})"]} if label.status else {}


def _numbers(point: Point, *, log: bool) -> tuple[float | None, ...]:
    """The x of a point, its value and the ends of its interval. A logarithmic axis has no place for zero."""
    value, half = (point.y.mean, point.y.half) if isinstance(point.y, Estimate) else (point.y, None)
    if value is None or (log and value <= 0):
        return point.x, None, None, None
    low, high = (point.low, point.high) if half is None or point.low is not None else (value - half, value + half)
    if isinstance(point.y, TwoSeeds) and point.low is None:
        low, high = point.y.values
    return point.x, value, max(low, value / 1e3) if log and low is not None else low, high


def _short(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.5g}")


def line_names(rows: Sequence[Json], ends: tuple[float, float], height: float, *, log: bool) -> list[Json]:
    """The data for the names of the lines: each name is where its line ends, but apart from other names."""
    scaled = math.log if log else float
    low, high = map(scaled, ends)
    last = [([value for value in row["y"] if value is not None], row) for row in rows]
    wanted = [(height * (high - scaled(known[-1])) / (high - low), row) for known, row in last if known]
    wanted.sort(key=lambda pair: pair[0])
    style = ("series", "lines", "colour", "dash")
    return apart([{"pixel": pixel} | {key: row[key] for key in style if key in row} for pixel, row in wanted], height)


def apart(names: Sequence[Json], height: float) -> list[Json]:
    """Move names, which are sorted by their ``pixel``, so that none covers another. A name may have two ``lines``."""
    wanted = [(name, line) for name in names for line in range(len(name.get("lines", [""])))]
    pixels = spread([name["pixel"] for name, _ in wanted], gap=NAME, limit=height)
    return [name | {"pixel": round(pixel, 1)} for (name, line), pixel in zip(wanted, pixels, strict=True) if line == 0]


# ---- bars


@dataclass(frozen=True, kw_only=True)
class BarSegment:
    """A bar from ``start`` to ``value``; or a ``part`` of a bar, ``value`` long, which follows the parts before it."""

    name: str
    value: float | Estimate
    start: float = 0.0
    part: str = ""
    colour: str = BLUE
    text: str = ""  # the value as it is written, if not as the metric writes it
    marks: Mapping[str, float] = field(default_factory=dict)  # values to compare with, such as an ideal, by name


def bars(
    drawn: Sequence[BarSegment], x: Axis, *, shade: float = 0.0, each: str = "Series", totals: bool = False
) -> Chart:
    """Horizontal bars with their names at the left. ``shade`` is a distance from zero that is marked on both sides.

    ``totals``: whether bars that have parts get their sum written beside them.
    """
    rows = _segments(drawn, x)
    marks: list[Json] = [
        {"name": one.name, "mark": mark, "x": _short(value)} for one in drawn for mark, value in one.marks.items()
    ]
    texts: dict[str, list[str]] = defaultdict(list)
    for row in rows:
        texts[row["name"]].append(row["text"])
    places = [row[end] for row in rows for end in ("start", "end", *(("low", "high") if shade else ()))]
    places = [place for place in places if place is not None] + [-shade, shade, *(mark["x"] for mark in marks)]
    if x.unit != "share":  # wide intervals must not flatten the bars
        places += [min(row["high"], 1.5 * max(places)) for row in rows if row["high"] is not None]
    across = axis("start", x, reach(places, x)) | {"title": None}
    style = _coloured(drawn, {"field": "name", "title": each.lower()}, {"field": "text", "title": x.title.lower()})
    pale = 0.5 if any(one.start for one in drawn) else 1
    layers = [layer("bar", {"x2": {"field": "end"}} | style, height=BAR, clip=True, opacity=pale)]
    if shade:
        ground = {"x": {"datum": -shade}, "x2": {"datum": shade}, "y": {"value": 0}, "y2": {"value": "height"}}
        layers.insert(0, layer("rect", ground, data="once", color=INK, opacity=0.08))
    if any(row["low"] is not None for row in rows):
        interval = {"x": across | {"field": "low"}, "x2": {"field": "high"}}
        layers.append(layer("rule", interval, color=INK, strokeWidth=1.5, opacity=0.7, clip=True))
    if marks:
        kinds = list(dict.fromkeys(mark["mark"] for mark in marks))
        shapes = SHAPES[:1] if len(kinds) == 1 else SHAPES[1:]
        shape = legend("mark", {kind: shapes[place % len(shapes)] for place, kind in enumerate(kinds)})
        at = {"x": across | {"field": "x"}, "shape": shape}
        for place, kind in enumerate(kinds):  # above each other, so that none hides another
            offset = MARK * (place - (len(kinds) - 1) / 2)
            own = layer("point", at, data="marks", where=f"datum.mark == {json.dumps(kind)}", yOffset=offset)
            own["mark"] |= {"color": INK, "size": 120 if len(kinds) == 1 else 45, "strokeWidth": 2, "opacity": 1}
            layers.append(own)
    parts = list(dict.fromkeys(one.part for one in drawn if one.part))
    if not parts:
        layers.append(layer("text", {"x": {"value": "width"}, "text": {"field": "text"}}, align="left", dx=8))
    elif totals:
        for row in {row["name"]: row for row in rows}.values():  # the last part of each bar
            lengths = [mean(one.value) or 0.0 for one in drawn if one.name == row["name"]]
            row["total"] = x.write(sum(lengths))  # not its end, which is already rounded
        at_end = {"x": {"value": "width"}, "text": {"field": "total"}}
        layers.append(layer("text", at_end, where="datum.total", align="left", dx=8))
    said = "; ".join(f"{name} {', '.join(own)}" for name, own in texts.items())
    return Chart(
        spec={
            "width": "container",
            "height": ROW * len(texts),
            "data": {"name": "bars"},
            "encoding": {"x": across, "y": names_axis("name", list(texts), **two_lines(list(texts)))},
            "layer": layers,
            "datasets": {"bars": rows} | ({"marks": marks} if marks else {}),
        },
        alt=f"Bars of {', '.join(parts) or x.title.lower()}: {said}.",
        header=(each, *(part.capitalize() for part in parts or [x.title])),
        rows=[[name, *own] for name, own in texts.items()],
        measure=x.title,
    )


def _segments(drawn: Sequence[BarSegment], x: Axis) -> list[Json]:
    """A row of the data for each segment."""
    filled: dict[str, float] = defaultdict(float)
    rows = []
    for one in drawn:
        _, value, low, high = _numbers(Point(0.0, one.value), log=False)
        start = filled[one.name] if one.part else one.start
        filled[one.name] = end = start + (value or 0.0) if one.part else value or 0.0
        words: Json = {"name": one.name, "part": one.part, "colour": one.colour, "text": one.text or x.write(one.value)}
        ends = {"start": start, "end": end, "low": low, "high": high}
        rows.append(words | {name: _short(place) for name, place in ends.items()})
    return rows


class Bin(NamedTuple):
    """One bar of a histogram. Bars with the same ``start`` stand on each other, each a ``part``."""

    start: float
    end: float
    size: float
    name: str  # shown when a reader points at it
    part: str = ""
    colour: str = BLUE
    solid: float = 1.0  # opacity


def histogram(drawn: Sequence[Bin], x: Axis, y: Axis) -> Chart:
    """How many there are in each range of ``x``."""
    filled: dict[float, float] = defaultdict(float)
    rows = []
    for one in drawn:
        low = filled[one.start]
        filled[one.start] += one.size
        rows.append(one._asdict() | {"low": low, "high": filled[one.start]})
    ends_of_x = reach([end for one in drawn for end in one[:2]], x)
    across = axis("start", x, ends_of_x, grid=False, tickMinStep=0 if x.unit else 1)
    style = _coloured(drawn, {"field": "name", "title": x.title}, pointed_at("size", y))
    ends = {"x2": {"field": "end"}, "y2": {"field": "high"}, "opacity": as_is("solid")}
    return Chart(
        spec={
            "width": "container",
            "height": HEIGHT,
            "data": {"name": "bins"},
            "encoding": {"x": across, "y": axis("low", y, reach(filled.values(), y, 1.05), tickMinStep=1)},
            "layer": [layer("rect", ends | style, xOffset=0.5, x2Offset=-0.5)],
            "datasets": {"bins": rows},
        },
        alt=f"Histogram of {y.title} by {x.title}: at most {y.write(max(filled.values(), default=0.0))}.",
        header=(x.title.capitalize(), y.title.capitalize()),
        rows=[[one.name, y.write(one.size)] for one in drawn],
    )


def _coloured(drawn: Sequence[BarSegment] | Sequence[Bin], first: Json, last: Json) -> Json:
    """The encoding of the colours, with a legend of the parts if there are any, and what readers see who point."""
    parts = {one.part: one.colour for one in drawn if one.part}
    if not parts:
        return {"color": as_is("colour"), "tooltip": [first, last]}
    return {"color": legend("part", parts), "tooltip": [first, {"field": "part"}, last]}


def legend(name: str, styles: Mapping[str, str]) -> Json:
    """The encoding of a kind by its colour or shape, which a legend explains."""
    scale = {"domain": list(styles), "range": list(styles.values())}
    options: Json = {"symbolType": "square"} if name == "part" else {"symbolStrokeColor": INK}
    wide = 22 + 6 * max(map(len, styles), default=0)  # pixels of a name; a phone has little room
    options["columns"] = {"expr": f"width < {min(280, 2 * wide)} ? 1 : width < {min(480, 4 * wide)} ? 2 : 4"}
    return {"field": name, "type": "nominal", "scale": scale, "legend": options}


def without_remarks(caption: str, remarks: Iterable[str]) -> str:
    for remark in filter(None, remarks):
        caption = f" {caption}".replace(f" {remark}", "").strip()
    return caption
