"""How the report writes numbers, in tables, charts and sentences."""

import math
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import pairwise
from typing import Any, NamedTuple

from manyhands.report.cells import Cell
from manyhands.runs.statistics import Estimate, Interval, TwoSeeds
from manyhands.trainer.options.networks import is_shared, link_rate
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate, format_seconds, nanoseconds
from manyhands.utils.errors import UserError
from manyhands.utils.measures import Measure

NONE = "–"
_RAISED = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")
_SPACE = "\u00a0"  # keeps a number and its unit on one line
_BYTES = (("B", 1.0), ("kB", 1e3), ("MB", 1e6), ("GB", 1e9), ("TB", 1e12), ("PB", 1e15))
_SECONDS = (("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("min", 60.0), ("h", 3600.0))

_POSITIONAL = (1e-4, 1e9)  # numbers outside this range get an exponent

Number = float | Estimate | None


def percent(value: Number, decimals: int = 2) -> Cell:
    """A share of one in percent: ``97.31 ± 0.42 %``."""
    return _write(value, 0.01, f"{_SPACE}%", decimals)


def measured(measure: Measure, value: Number, decimals: int = 2) -> Cell:
    """The value of a metric: ``97.31 %``, or ``1.88`` if it is no share."""
    return percent(value, decimals) if measure.share else plain(value)


def points(value: Number, unit: str = "percentage points") -> Cell:
    """A difference of two shares of one: ``1.20 ± 0.31 percentage points``."""
    return _write(value, 0.01, f"{_SPACE}{unit}", decimals=2)


def plain(value: Number, decimals: int | None = None) -> Cell:
    """Three significant digits, or so many ``decimals``: ``0.0912 ± 0.0103``, ``3.20e-07``."""
    return _write(value, 1.0, "", decimals)


def general(value: Number) -> str:
    """A number that is often whole: ``3``, ``2.5``, ``19,300``."""
    value = mean(value)
    return NONE if value is None else f"{value:,.0f}" if 1e3 <= abs(value) < 1e15 else f"{value:,.4g}"


def times(value: Number) -> Cell:
    """A ratio: ``3.42×``."""
    return _write(value, 1.0, "×", decimals=2)


def factor(value: Number) -> Cell:
    """A ratio in a sentence: ``3.0``, and ``1.04`` if it is small."""
    return _write(value, 1.0, "", decimals=1 if (mean(value) or 0.0) >= 1.95 else 2)


def ends(ratios: Sequence[float]) -> tuple[str, str]:
    """The least and the greatest ratio, with the same decimals: ``1.2`` and ``2.1``."""
    decimals = 1 if max(ratios) >= 0.5 else 2
    return plain(min(ratios), decimals), plain(max(ratios), decimals)


def between(interval: Interval, write: Callable[[Number], str], known_unit: str = "") -> str:
    """``200–400 ms``, ``800 ms–1.60 s``, or ``≤ 200 ms`` from zero. It omits a ``known_unit`` that both ends have."""
    low, high = Cell.of(write(interval.low)), Cell.of(write(interval.high))
    start = low.digits if low.unit == high.unit else low
    end = high.digits if low.unit == high.unit == known_unit else high
    if low == high:
        return end
    return f"≤{_SPACE}{end}" if interval.low == 0 else f"{start}–{end}"


def signed(text: str) -> Cell:
    """A written difference with its sign: ``+1.2 s``, ``−0.31 %``; what rounds to zero has none."""
    cell = Cell.of(text)
    whole, brief, *lines = (form.replace("-", "−") for form in (cell, cell.brief, *cell.lines))
    with_minus = Cell(whole, cell.value, brief=brief, lines=lines)
    is_positive = not isinstance(cell.value, Interval) and (mean(cell.value) or 0) > 0
    return with_minus.framed("+") if is_positive and not cell.rounds_to_zero else with_minus


def scientific(value: float) -> str:
    """A very small number: ``3·10⁻⁷``."""
    if value == 0 or value >= 0.001:
        return f"{value:.2g}"
    digits, _, power = f"{value:.0e}".partition("e")
    return f"{digits}·10{str(int(power)).translate(_RAISED)}"


def listed(words: Sequence[str]) -> str:
    """``a``, ``a and b``, ``a, b and c``."""
    *most, last = words
    return f"{', '.join(most)} and {last}" if most else last


def listed_clauses(clauses: Sequence[str]) -> str:
    """Like `listed`, but with semicolons if a clause has a comma of its own."""
    return "; ".join(clauses) if any(", " in clause for clause in clauses) else listed(clauses)


def duration(value: Number) -> Cell:
    """Seconds in the unit that suits them: ``12.3 s``, ``18.2 min``."""
    return _scaled(value, _SECONDS, {"s": 600.0, "min": 120.0})


def timing(clock: str) -> str:
    """What readers are told about the times of a clock: ``simulated``, or ``measured`` for a real one."""
    return "simulated" if clock == "simulated" else "measured"


def timed(value: Number, clock: str) -> str:
    """A `duration` that stands alone: ``12.3 s (measured)``."""
    return NONE if value is None else f"{duration(value)} ({timing(clock)})"


def network(bandwidth: str, latency: str = "") -> str:
    """``1 Gbit/s``, or ``10 Mbit/s with 15 ms latency`` if the latency is a millisecond or more.

    Raises UserError if the texts are not a bandwidth and a time.
    """
    said = format_rate(link_rate(bandwidth)).replace(" ", _SPACE)
    if is_shared(bandwidth):
        said += f"{_SPACE}(shared)"
    seconds = nanoseconds(latency) / 1e9 if latency else 0.0
    return f"{said} with {format_seconds(seconds).replace(' ', _SPACE)} latency" if seconds >= 1e-3 else said


def network_of(cluster: Json) -> str:
    """The `network` of a stored cluster, simulated or emulated; empty if it is not known."""
    rate, delay = ("network", "delay") if cluster.get("hosts") else ("bandwidth", "latency")
    try:
        said = network(str(cluster.get(rate)), str(cluster.get(delay) or ""))
        return f"{said} ({network(str(cluster['uplink']))} between racks)" if cluster.get("uplink") else said
    except UserError:
        return ""


def size(value: Number) -> Cell:
    """Bytes in decimal units: ``4.94 MB``."""
    return _scaled(value, _BYTES, {})


def exact(value: Number) -> str:
    """A size or a count: ``65,536``."""
    value = mean(value)
    return NONE if value is None else f"{value:,.10g}"


def whole(text: str) -> str:
    """A sentence in which no line ends between a number and its interval."""
    return text.replace(f" ±{_SPACE}", f"{_SPACE}±{_SPACE}")


def count(number: int, noun: str) -> str:
    """``1 seed``, ``5 seeds``."""
    return f"{number:,}{_SPACE}{noun}{'' if number == 1 else 's'}"


def mean(value: Number) -> float | None:
    """The number without its interval."""
    return value.mean if isinstance(value, Estimate) else value


def _scaled(value: Number, units: tuple[tuple[str, float], ...], limits: dict[str, float]) -> Cell:
    """In the largest unit that leaves at least 1 before the decimal point; ``limits`` keep a unit for longer."""
    size = abs(mean(value) or 0.0)
    if size == 0:
        unit, scale = next(unit for unit in units if unit[1] == 1.0)
    else:
        unit, scale = units[0]
        for smaller, larger in pairwise(units):
            if size < limits.get(smaller[0], larger[1] / smaller[1]) * smaller[1]:
                break
            unit, scale = larger
    return _write(value, scale, f"{_SPACE}{unit}")


def _write(value: Number, scale: float, unit: str, decimals: int | None = None) -> Cell:
    """Mean, interval and unit, without an interval that rounds to zero. Of two seeds: ``2.5 s (2.0 and 3.0)``."""
    middle, half = (value.mean, value.half) if isinstance(value, Estimate) else (value, None)
    if middle is None or not math.isfinite(middle / scale):
        return Cell(NONE)
    notation = _Notation.of(middle / scale, decimals)
    written = notation.write(middle / scale)
    lines = [written + unit]
    if isinstance(value, TwoSeeds):
        low, high = (notation.write(seed / scale) for seed in value.values)
        if low != high:
            lines += [f"({low}", f"and{_SPACE}{high})"]
    elif half is not None and not notation.is_zero(half / scale):
        lines = [written, f"±{_SPACE}{notation.write(half / scale)}{unit}"]
    cell = Cell(" ".join(lines), value, brief=written + unit, lines=lines)
    cell.digits, cell.unit, cell.rounds_to_zero = written, unit, notation.is_zero(middle / scale)
    return cell


class _Notation(NamedTuple):
    """How a mean and its interval are written: with the same decimals, and the same exponent if they need one."""

    decimals: int
    exponent: int = 0

    @classmethod
    def of(cls, value: float, decimals: int | None) -> "_Notation":
        """Choose the notation with so many decimals, or else with three significant digits."""
        if decimals is not None:
            return cls(decimals)
        if value == 0:
            return cls(0)
        if _POSITIONAL[0] <= abs(value) < _POSITIONAL[1]:
            return cls(max(0, 2 - math.floor(math.log10(abs(value)))))
        return cls(2, int(f"{value:.2e}".partition("e")[2]))

    def write(self, value: float) -> str:
        """Write a number with commas between thousands, and without the sign of what rounds to zero."""
        if not self.exponent:
            return f"{value:z,.{self.decimals}f}"
        return f"{Decimal(value).scaleb(-self.exponent):z,.{self.decimals}f}e{self.exponent:+03d}"

    def is_zero(self, value: float) -> bool:
        return self.write(value) == self.write(0.0)


# ---- cells in the tables of benchmarks and predictions


def number(cell: Any) -> Number:
    """The number in a cell. With an interval, the cell has ``value``, ``low`` and ``high``, and ``n`` repeats."""
    if isinstance(cell, dict):
        known = cell["low"] is not None and cell.get("n", 2) > 1
        return Estimate(cell["value"], (cell["high"] - cell["low"]) / 2 if known else None, cell.get("n", 2))
    return None if isinstance(cell, str) else cell


def cell_text(cell: Any, unit: str) -> str:
    """A cell with its unit: ``12.3 ± 0.4 ms``, where ± is half of the interval."""
    return cell if isinstance(cell, str) else in_unit(number(cell), unit)


_WRITERS: dict[str, Callable[[Number], Cell]] = {
    "s": duration,
    "B": size,
    "×": times,
    "%": lambda share: percent(share, 0),
    "share": lambda share: percent(share, 1),
    "number": plain,
    "setting": lambda value: Cell(general(value), value),
    "count": lambda number: plain(number, 1),
    "1/s": lambda rate: plain(rate).framed(after="/s"),
    "B/s": lambda rate: size(rate).framed(after="/s"),
    "FLOP/s": lambda rate: _scaled(rate, tuple((f"{unit[:-1]}FLOP/s", scale) for unit, scale in _BYTES), {}),
}


def in_unit(value: Number, unit: str) -> Cell:
    """A number with the unit of its column."""
    if value is None:
        return Cell(NONE)
    if unit in _WRITERS:
        return _WRITERS[unit](value)
    if isinstance(value, int):
        return Cell(f"{value:,}", value)
    return Cell(f"{value:,.3g}", value) if isinstance(value, float) else plain(value)
