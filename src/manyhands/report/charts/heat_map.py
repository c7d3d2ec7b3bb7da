"""Heat maps: a cell for each pair of names."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from manyhands.report.charts.axes import names_axis, two_lines
from manyhands.report.charts.figure import WIDTH, as_is, layer, legend
from manyhands.report.colours import INK
from manyhands.report.document import Chart
from manyhands.utils.config.json_files import Json

MOST_WRITTEN = 12  # columns whose cells have room for their texts
HEAT = "#64676c"
"""the colour of cells: grey, because the rows are often strategies, which have their own colours"""
LETTER = 6  # pixels: width of a letter in a name
CELL = 24  # pixels: height of a cell with room for its text


class HeatMapAxis(NamedTuple):
    """An axis of a heat map."""

    title: str
    names: Sequence[str]


def heat_map(
    heat: Sequence[Sequence[float | None]],
    texts: Sequence[Sequence[str]],
    down: HeatMapAxis,
    across: HeatMapAxis,
    *,
    wide: bool = False,
    scale: Mapping[str, float] | None = None,
) -> Chart:
    """Cells that are more solid the greater their ``heat``, from 0 to 1; None leaves a cell empty.

    ``scale`` has the heat of a few texts. It becomes a legend if the cells have no room for their own texts.
    """
    tall = CELL if wide or len(down.names) <= 20 else max(5, WIDTH // len(down.names))
    cells = [
        {
            "down": name,
            "across": other,
            "text": text,
            "solid": _opacity(value),
            "ink": "white" if value > 0.65 else INK,
        }
        for name, values, written in zip(down.names, heat, texts, strict=True)
        for other, value, text in zip(across.names, values, written, strict=True)
        if value is not None
    ]
    room = two_lines(down.names) if wide else {"labelLimit": 90}
    letters = sum(map(len, across.names))
    turned: Json = {"labelAngle": -90 if letters > (70 if wide else 40) else 0}
    if wide and not turned["labelAngle"]:
        turned = _turned_below(LETTER * (letters + len(across.names)))
    pointed = [{"field": "down", "title": down.title}, {"field": "across", "title": across.title}, {"field": "text"}]
    layers = [layer("rect", {"opacity": as_is("solid"), "tooltip": pointed}, color=HEAT, cornerRadius=2)]
    if len(across.names) <= MOST_WRITTEN and tall >= 14:
        layers.append(layer("text", {"text": {"field": "text"}, "color": as_is("ink")}, fontSize=10))
    elif scale:
        shades = {text: f"{HEAT}{round(255 * _opacity(value)):02x}" for text, value in scale.items()}
        colours = legend("part", shades)
        colours["legend"]["symbolOpacity"] = 1
        layers.append(layer("rect", {"color": colours}, where="false"))
    return Chart(
        spec={
            "width": "container" if wide else WIDTH,
            "height": tall * len(down.names),
            "data": {"name": "cells"},
            "encoding": {
                "x": names_axis("across", across.names, across.title, 0.06, labelLimit=150, **turned),
                "y": names_axis("down", down.names, down.title, 0.06, **room),
            },
            "layer": layers,
            "datasets": {"cells": cells},
        },
        alt=f"Heat map of {len(down.names)} by {len(across.names)} cells.",
        header=(f"{down.title} \\ {across.title}", *across.names),
        rows=[[name, *written] for name, written in zip(down.names, texts, strict=True)],
    )


def _turned_below(pixels: int) -> Json:
    """Options of a horizontal axis that turn its names if the reader's screen makes the chart narrower than this."""
    choices = {"labelAngle": "-90 : 0", "labelAlign": "'right' : 'center'", "labelBaseline": "'middle' : 'top'"}
    return {option: {"expr": f"width < {pixels} ? {choice}"} for option, choice in choices.items()}


def _opacity(heat: float) -> float:
    return round(0.06 + 0.94 * heat, 3)
