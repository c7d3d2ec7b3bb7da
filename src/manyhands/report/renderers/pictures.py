"""Draws a figure for the size at which it is printed or shown."""

import json
import re
from base64 import b64encode
from dataclasses import dataclass
from html import escape
from pathlib import Path
from textwrap import wrap
from typing import Any

from manyhands.report.charts import failures
from manyhands.report.charts.axes import LINE
from manyhands.report.charts.figure import DASHES, NAME, SLATE, THEME, apart
from manyhands.report.charts.heat_map import CELL
from manyhands.report.colours import COLOURS, INK
from manyhands.report.document import Figure
from manyhands.report.files import write_file
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import printable

FORMATS = ("pdf", "svg", "png")
WIDTH = "3.3in"
"""the width of a column in most papers with two"""
NOTEBOOK_WIDTH = "6in"
"""the width of a figure that only a notebook shows"""
_UNITS = {"in": 72.0, "cm": 72 / 2.54, "mm": 72 / 25.4, "pt": 1.0}
"""points of each unit of length"""
_POINT = 8 / 11
"""points on paper for each pixel of the page"""
_GAP = 14
"""pixels between the charts of a figure"""
_DOTS = 300
"""per inch, of a PNG"""
_NARROW, _LOW, _LOW_CELLS = 500, 0.68, 0.6
"""charts that are narrower than so many pixels, or share a file with others, have this share of their height"""
_SHORT = 40
"""characters of all names below a narrow heat map that have room beside each other"""
_SQUARE = 330
"""pixels at most across a heat map that has the same names on both axes"""
_LONG = 18
"""characters of the name of a bar that leave room for one column in the legend of a narrow figure"""
_PATTERNS = ([1, 0], [6, 3], [1.5, 3], [8, 3, 1.5, 3], [12, 3], [4, 2, 1.5, 2, 1.5, 2], [3, 2], [12, 3, 4, 3])
_DARK = "#3d4859"
"""in place of the page's slate, which is nearly as light as its red when printed in grey"""
_FEW, _MANY = 8, 30
"""characters of the longest name of a line that leave a narrow chart enough room, and that fit beside a wide one"""
_LETTER, _SAMPLE, _MARGIN, _ROW = 5.6, 30, 40, 14
"""pixels in a legend: of an average letter, of the piece of a line, to the left of the chart, and of a row"""
_CAPITAL = 7.6
"""pixels of an average capital letter"""
_SIZE = re.compile(r'width="([\d.]+)(?:pt)?" height="([\d.]+)(?:pt)?"')
_LOOKS = (INK, *COLOURS)
_CONFIG: Json = THEME | {
    "font": "'Liberation Sans', Arial, Helvetica, sans-serif",  # as wide as the layout assumes
    "axis": THEME["axis"] | {"labelOpacity": 1, "titleOpacity": 1, "gridOpacity": 0.15, "domainOpacity": 0.6},
    "axisQuantitative": {"labelSeparation": 6},
    "line": {"strokeJoin": "round"},  # round caps would fill the gaps of the patterns
    "title": {"fontSize": 11, "anchor": "start", "frame": "bounds", "offset": 4},
}


@dataclass(frozen=True, repr=False)
class Picture:
    """A drawn figure. A notebook displays it."""

    svg: str
    """the figure as SVG text"""
    caption: str
    """the title of the figure, and what it shows"""
    alt: str
    """a description for people who cannot see it"""

    @classmethod
    def of(cls, figure: Figure, width: str) -> "Picture":
        return cls(draw(figure, read_width(width)), f"{figure.title}. {figure.caption}".strip(), figure.chart.alt)

    def save(self, out: Path | str) -> Path:
        """Write the figure as PDF, SVG or PNG, depending on the suffix of ``out``. Returns the file."""
        if (format_ := Path(out).suffix[1:]) not in FORMATS:
            raise UserError(f"cannot write {out} as a figure: its name must end in .{', .'.join(FORMATS)}")
        file = FigurePath(write_file(Path(out), convert(self.svg, format_)))
        file.picture = self
        return file

    @property
    def html(self) -> str:
        """An element that contains the whole image."""
        source = f"data:image/svg+xml;base64,{b64encode(self.svg.encode()).decode()}"
        return f'<img src="{source}" alt="{escape(self.alt)}">'

    def __repr__(self) -> str:
        return f"<Picture: {self.caption}>"

    def _repr_html_(self) -> str:
        return self.html


class FigurePath(Path):
    """The file of a figure. Paths that are derived from it, such as its parent, have no picture."""

    picture: Picture | None = None

    def _repr_html_(self) -> str | None:
        return self.picture.html if self.picture else None


def read_width(text: str) -> float:
    """A length in points; raises UserError."""
    match = re.fullmatch(r"(\d+\.?\d*|\.\d+) ?(in|cm|mm|pt)", text)
    points = float(match[1]) * _UNITS[match[2]] if match else 0.0
    if not _UNITS["in"] <= points <= 40 * _UNITS["in"]:
        raise UserError(f"a figure cannot be '{text}' wide: write 1in to 40in, as in 3.3in, 8cm or 240pt")
    return points


def draw(figure: Figure, points: float) -> str:
    """An SVG that is so many points wide. Figures of a fixed shape, such as heat maps, can be narrower.

    Several charts stand below each other, or in pairs if there is room. Then an odd one has the first row to itself.
    """
    width, charts = points / _POINT, [figure, *figure.more]
    pairs = 2 if width > _NARROW else 1
    first = len(charts) % pairs or pairs
    rows = [charts[:first], *(charts[place : place + pairs] for place in range(first, len(charts), pairs))]
    drawn, right, bottom = "", 0.0, -float(_GAP)
    for row in rows:
        room = (width + _GAP) / len(row) - _GAP
        parts = [_draw(one, room, low=len(charts) > 1 or room < _NARROW) for one in row]
        bottom += _GAP + max(high for _, _, high in parts)
        for place, (svg, wide, high) in enumerate(parts):
            left = place * (room + _GAP)
            at = f'x="{left:.2f}" y="{bottom - high:.2f}" width="{wide:.2f}" height="{high:.2f}"'
            own = re.sub(r'(id="|url\(#)', rf"\1at{len(drawn)}-", svg)  # each chart has a "clip0"
            drawn, right = drawn + _SIZE.sub(at, own, count=1), max(right, left + wide)
    size = f'width="{right * _POINT:.2f}pt" height="{bottom * _POINT:.2f}pt" viewBox="0 0 {right:.2f} {bottom:.2f}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size}><rect width="100%" height="100%" fill="white"/>{drawn}</svg>'
    )


def _draw(figure: Figure, room: float, *, low: bool) -> tuple[str, float, float]:
    """One chart as an SVG, with its width and height in pixels."""
    import vl_convert

    if figure.has_failed:
        return _draw_note(f"{failures.NOTE}.", room)
    try:
        svg: str = vl_convert.vegalite_to_svg(_for_paper(figure, room, low=low))
        wide, high = map(float, _SIZE.findall(svg)[0])
        scale = min(1.0, room / wide)
    except failures.FAULTS as error:
        return _draw_note(failures.why_not_drawn(error), room)
    return svg, wide * scale, high * scale


def _draw_note(text: str, room: float) -> tuple[str, float, float]:
    """Write a text in the place of a chart."""
    lines = wrap(printable(text), max(1, int(room / _LETTER)))
    high = _ROW * (len(lines) + 1)
    texts = "".join(f'<text y="{_ROW * place}">{escape(line)}</text>' for place, line in enumerate(lines, 1))
    style = f'font-family="{_CONFIG["font"]}" font-size="11"'
    svg = f'<svg xmlns="http://www.w3.org/2000/svg" width="{room:.2f}" height="{high}" {style}>{texts}</svg>'
    return svg, room, high


def convert(svg: str, format_: str) -> bytes:
    """The content of a file with a drawing."""
    import vl_convert

    if format_ == "svg":
        return svg.encode()
    pixels = _SIZE.sub(r'width="\1" height="\2"', svg, count=1)  # vl-convert makes a point of each
    return bytes(vl_convert.svg_to_pdf(pixels) if format_ == "pdf" else vl_convert.svg_to_png(pixels, ppi=_DOTS))


def _for_paper(figure: Figure, width: float, *, low: bool) -> Json:
    """The specification of a chart that is so many pixels wide, with titles at both axes."""
    chart = figure.chart
    spec: Json = json.loads(json.dumps(chart.spec).replace(SLATE, _DARK))
    lines, names, bars, cells = (spec["datasets"].get(name, []) for name in ("lines", "names", "bars", "cells"))
    row_names = [row["name"] for row in bars] + [row["down"] for row in cells]
    longest = max((len(str(name)) for name in row_names), default=0)
    _settle(spec, chart.measure, columns=4 if width > _NARROW else 2 if longest <= _LONG else 1)
    spec["config"] = _CONFIG
    if chart.wide or cells:
        across = width if chart.wide else min(width, _SQUARE)
        spec |= {"width": across, "autosize": {"type": "fit-x", "contains": "padding"}}
    if cells and width < _NARROW and len("".join({row["across"] for row in cells})) > _SHORT:
        spec["encoding"]["x"]["axis"] |= {"labelAngle": -90, "labelAlign": "right", "labelBaseline": "middle"}
    for row in (*lines, *names):
        if row.get("colour") in _LOOKS and len(names) > 1:  # the same in all figures
            row["dash"] = _PATTERNS[(_LOOKS.index(row["colour"]) + 7 * DASHES.index(row["dash"])) % len(_PATTERNS)]
    high = (_LOW_CELLS if cells else _LOW) * spec["height"]
    if any(len(row["series"]) > (_FEW if width < _NARROW else _MANY) for row in names):
        _names_above(spec, width)
        names = []
    if low and (
        (lines and NAME * (len(names) + sum("lines" in row for row in names)) <= high)
        or (bars and longest <= LINE)  # longer names have two lines
        or (cells and longest <= LINE and spec["height"] >= CELL * len({row["down"] for row in cells}))
    ):
        names[:] = apart([row | {"pixel": _LOW * row["pixel"]} for row in names], high)
        spec["height"] = high
    return spec


def _names_above(spec: Json, width: float) -> None:
    """Move the names of the lines above the chart, in the order of the lines, as many in a row as have room."""
    order = [row["series"] for row in spec["datasets"]["lines"]]
    names = sorted(spec["datasets"]["names"], key=lambda row: order.index(row["series"]))
    left, line = 0.0, 0
    for row in names:
        needed = _SAMPLE + sum(_CAPITAL if one.isupper() else _LETTER for one in row["series"])
        if left and left + needed > width - _GAP:
            left, line = 0.0, line + 1
        row |= {"left": left - _MARGIN, "pixel": line}
        left += needed + _GAP / 2
        if needed <= width - _GAP:
            row.pop("lines", None)
        elif "lines" in row:  # its status would be cut
            line += 1
    for row in names:
        row["pixel"] = _ROW * (row["pixel"] - line - 1.2)
    at = {"field": "left", "type": "quantitative", "scale": None, "axis": None}
    piece, text = (one for one in spec["layer"] if one.get("data", {}).get("name") == "names")
    piece["encoding"] |= {"x": at, "x2": {"field": "left"}}
    piece["mark"] |= {"xOffset": 0, "x2Offset": _SAMPLE - 6}
    text["encoding"]["x"] = at
    text["mark"] |= {"dx": _SAMPLE - 2, "limit": width - _SAMPLE - _GAP}


def _settle(spec: Any, title: str, columns: int) -> None:
    """Give a title to the axes of numbers that have none, and a number of columns to legends."""
    if isinstance(spec, dict):
        if spec.get("type") == "quantitative" and spec.get("title", "") is None:
            spec["title"] = title
        if "columns" in spec:
            spec["columns"] = columns
        _settle(list(spec.values()), title, columns)
    elif isinstance(spec, list):
        for part in spec:
            _settle(part, title, columns)
