"""Axes of charts: what they show, how far they reach, how their numbers are written, and how much has room on them."""

import json
import math
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.numbers import Number
from manyhands.utils.config.json_files import Json

LINE = 26  # characters of a name on an axis that has one line
HIGH = 0.6  # lines of shares that are all above this would be squeezed together on an axis from zero
MOST_TICKS = 8  # on a logarithmic axis
NARROW = 4  # a logarithmic axis whose ends differ by a smaller factor has the ticks of a linear one


@dataclass(frozen=True, kw_only=True)
class Axis:
    """What an axis shows. ``unit`` decides how its ticks are written, ``write`` how numbers are written in the table.

    ``key`` is the name of the metric in the history of a run. The scale "steps" is logarithmic, with a tick and a dot
    at each value.
    """

    title: str
    unit: str = ""
    key: str = ""
    scale: Literal["linear", "log", "steps"] = "linear"
    write: Callable[[Number], str] = numbers.general
    about: str = ""  # a sentence for captions
    whole: bool = False  # whether it counts, and so has ticks only at whole numbers
    zero: bool = True  # whether a linear axis includes zero
    crops: bool = False  # whether an axis of shares begins at the tenth below its values, if all of them are high


def _in_units(*units: tuple[float, str]) -> str:
    """A Vega expression that writes a number in the largest of the units that is not larger than the number."""
    written = "format(datum.value / {0}, '.3~r') + '\u00a0{1}'"
    text = "".join(f"abs(datum.value) >= {unit[0]} ? {written.format(*unit)} : " for unit in units)
    return f"{text}format(datum.value, '~g')"


_TICKS = {
    "": "format(datum.value, abs(datum.value) < 1 || abs(datum.value) >= 1e9 ? '~g' : ',')",
    "share": "format(datum.value, '.4~%')",
    "×": "format(datum.value, '~g') + '×'",
    "s": _in_units((1, "s"), (1e-3, "ms"), (1e-6, "µs")),  # ticks are round in seconds, not in minutes
    "B": _in_units((1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1, "B")),
    "KiB": _in_units((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB"), (1, "B")),
    "B/s": _in_units((1e9, "GB/s"), (1e6, "MB/s"), (1e3, "kB/s"), (1, "B/s")),
    "bit/s": _in_units((1e9, "Gbit/s"), (1e6, "Mbit/s"), (1e3, "kbit/s")),
    "FLOP/s": _in_units((1e12, "TFLOP/s"), (1e9, "GFLOP/s"), (1e6, "MFLOP/s")),
}
_POINTED_AT = {"share": ".2%", "B": ".4~s", "KiB": ",", "B/s": ".4~s", "FLOP/s": ".4~s"}


def reach(values: Iterable[float], metric: Axis, room: float = 1.0) -> tuple[float, float]:
    """The ends of an axis: ``room`` times as far as the values, and with zero unless the axis is logarithmic.

    Values that have no place on the axis do not count.
    """
    known = [value for value in values if math.isfinite(value) and (metric.scale == "linear" or value > 0)] or [1.0]
    low, high = min(known), max(known)
    if metric.scale != "linear":
        return low / max(room, 1.05), high * max(room, 1.05)
    if not metric.zero and low < high:
        return low, high
    top = 1.0 if metric.unit == "share" and 0.9 <= high <= 1 else room * high
    if metric.crops and metric.unit == "share" and low > HIGH:
        return (math.ceil(10 * low) - 1) / 10, top
    return min(0.0, room * low), max(0.0, top) or (0.0 if low < 0 else 1.0)


def axis(field: str, metric: Axis, ends: tuple[float, float], values: Iterable[float] = (), **options: Any) -> Json:
    """The encoding of a place on an axis. ``values`` are the ticks of an axis with steps."""
    log = metric.scale != "linear"
    ticks = _ticks(metric, ends, values)
    options = ({"tickCount": 5} if ticks is None else {"values": ticks}) | options
    options |= {"tickMinStep": 1} if metric.whole else {}
    scale = {"type": "log" if log else "linear", "domain": list(ends), "nice": False}
    overlap = "greedy" if metric.scale == "steps" else "parity"  # uneven ticks lose a label only where crowded
    text = {"labelExpr": _TICKS.get(metric.unit, _TICKS[""]), "labelOverlap": overlap}
    title = metric.title or None
    return {"field": field, "type": "quantitative", "title": title, "scale": scale, "axis": text | options}


def _ticks(metric: Axis, ends: tuple[float, float], values: Iterable[float]) -> list[float] | None:
    """None lets Vega choose. A factor such as a speedup doubles from tick to tick, as numbers of workers usually do."""
    if metric.scale == "linear":
        return None
    if metric.scale == "steps":
        return sorted(set(values))
    low, high = ends
    doubling = [2.0**power for power in range(math.ceil(math.log2(low)), math.floor(math.log2(high)) + 1)]
    if metric.unit == "×" and 3 <= len(doubling) <= MOST_TICKS and low > 0.1:
        return doubling
    return log_ticks(low, high)


def names_axis(field: str, names: Sequence[str], title: str = "", gap: float = 0.25, **options: Any) -> Json:
    """The encoding of a place on an axis of names, in this order, with gaps of this share between them."""
    plain = {"domain": False, "ticks": False, "grid": False, "labelOverlap": True, "labelLimit": 190, "labelOpacity": 1}
    scale = {"domain": list(names), "paddingInner": gap}
    return {"field": field, "type": "nominal", "title": title or None, "scale": scale, "axis": plain | options}


def two_lines(names: Sequence[str]) -> Json:
    """Options of a vertical axis that write long names on two lines: "parameter-server", "dirichlet:0.1, slow 0:4"."""
    broken: dict[str, list[str]] = {}
    for name in names:
        gaps = list(re.finditer(r" · |(?<=,) ", name)) if len(name) > LINE else []
        label = Label.of(name)
        if label.status and len(name) > LINE:  # at the end of a long line, it would be cut
            broken[name] = [label.bare, f"({label.status})"]
        elif gaps:
            gap = min(gaps, key=lambda match: abs(match.start() + match.end() - len(name)))
            broken[name] = [name[: gap.start()], name[gap.end() :]]
    if not broken:
        return {}
    text = f"{json.dumps(broken)}[datum.value]"
    centred = {"condition": {"test": f"isValid({text})", "value": -6}, "value": 0}
    return {"labelExpr": f"{text} || datum.label", "labelOffset": centred}


def pointed_at(field: str, metric: Axis) -> Json:
    """The number that a reader sees when pointing at a mark."""
    return {"field": field, "title": metric.title.lower(), "format": _POINTED_AT.get(metric.unit, ",.4~g")}


def log_ticks(low: float, high: float) -> list[float]:
    """Three to eight round numbers from ``low`` to ``high``, as far as there are any, for a logarithmic axis."""
    if low < high < NARROW * low:
        return _even_ticks(low, high)
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    ticks: list[float] = []
    for steps in _ROUND:
        found = [float(f"{step}e{power}") for power in powers for step in steps]
        ticks = [tick for tick in found if low <= tick <= high]
        if len(ticks) >= 3:
            break
    return ticks[:: 1 + max(0, len(ticks) - 1) // MOST_TICKS]


_ROUND = ((1,), (1, 3), (1, 2, 5), (1, 2, 3, 5, 7), (1, 1.5, *range(2, 10)))
"""the digits of round numbers, the roundest first"""


def _even_ticks(low: float, high: float) -> list[float]:
    """The multiples of a round step from ``low`` to ``high``: at most six."""
    power = math.floor(math.log10(high - low)) - 1
    step = next(step for step in (2, 5, 10, 20) if 6 * step * 10.0**power > high - low)
    first = math.floor(low / (step * 10.0**power))
    multiples = {float(f"{step * count}e{power}") for count in range(first, first + MOST_TICKS)}
    return sorted(tick for tick in multiples if low <= tick <= high)


def spread(positions: Sequence[float], gap: float, limit: float) -> list[float]:
    """Sorted positions, moved as little as possible (least squares) to be ``gap`` apart, from 0 to ``limit``.

    Less ``gap`` times its index, no position may be below the one before. This is isotonic regression, solved by
    pooling adjacent violators (Barlow et al. 1972).
    """
    pools: list[tuple[float, int]] = []
    for index, position in enumerate(positions):
        total, members = position - index * gap, 1
        while pools and pools[-1][0] / pools[-1][1] > total / members:
            before, more = pools.pop()
            total, members = total + before, members + more
        pools.append((total, members))
    levels = [total / members for total, members in pools for _ in range(members)]
    most = limit - gap * (len(levels) - 1)
    return [max(0.0, min(level, most)) + index * gap for index, level in enumerate(levels)]


def thinned[T](items: Sequence[T], most: int) -> list[T]:
    """At most ``most`` of the items, evenly spaced, with the last one."""
    step = max(1, math.ceil(len(items) / most))
    return list(items[(len(items) - 1) % step :: step]) if items else []
