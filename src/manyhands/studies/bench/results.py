"""What a benchmark writes to disk: measured values in tables that state units and formulas.

The folder of a benchmark holds ``result.json`` with everything, each table as ``tables/NAME.csv``, and ordinary run
folders in ``runs/``. `manyhands.report` makes the page and the charts from ``result.json``.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, asdict, dataclass, field, replace
from math import isfinite
from pathlib import Path
from statistics import quantiles
from typing import Any

from manyhands.runs.environment import hardware, revision, versions
from manyhands.runs.folder import RunFolder, disk_errors
from manyhands.runs.format import timestamp
from manyhands.runs.statistics import estimate
from manyhands.utils.errors import UserError
from manyhands.utils.files.csv_text import csv_bytes, csv_text

RESULT = "result.json"
TABLES = "tables"
RUNS = "runs"


class Progress:
    """Follows a benchmark. This class shows nothing; the command line derives one with a progress bar."""

    def expect(self, measurements: int) -> None:
        """Add to the number of expected measurements. All should take about the same time."""

    def __call__(self, label: str) -> None:
        """Called when a measurement begins."""


@dataclass(frozen=True)
class Spread:
    """A value from ``n`` repeats, and the interval around it. The column says what kind of interval."""

    value: float
    low: float
    high: float
    n: int

    @classmethod
    def of(cls, values: Sequence[float]) -> "Spread":
        """The median of the repeats, with the lower and upper quartile."""
        if len(values) == 1:
            return cls(values[0], values[0], values[0], 1)
        low, middle, high = quantiles(values, n=4, method="inclusive")
        return cls(middle, low, high, len(values))

    @classmethod
    def of_mean(cls, values: Iterable[float | None]) -> "Spread | None":
        """The mean over seeds with its 95 % interval (see `estimate`). For a single seed, the interval is empty."""
        found = estimate(values)
        if found is None:
            return None
        half = found.half or 0.0
        return cls(found.mean, found.mean - half, found.mean + half, found.n)

    def __mul__(self, factor: float) -> "Spread":
        return self._map(lambda value: value * factor)

    def __truediv__(self, divisor: float) -> "Spread":
        return self._map(lambda value: value / divisor)

    def __rtruediv__(self, dividend: float) -> "Spread":
        return self._map(lambda value: dividend / value)

    def _map(self, function: Callable[[float], float]) -> "Spread":
        """Apply a monotonic function to the value and to both ends."""
        low, high = sorted((function(self.low), function(self.high)))
        return Spread(function(self.value), low, high, self.n)


def percent(share: float, decimals: int = 0, sign: str = "") -> str:
    """``0.123`` as ``12 %``, with a non-breaking space."""
    return f"{100 * share:{sign}.{decimals}f}\u00a0%"


Value = Spread | float | int | str | None
Row = Mapping[str, Value]


def number(value: Value) -> float:
    """The number in a table's cell, without its spread."""
    found = value.value if isinstance(value, Spread) else value
    assert isinstance(found, int | float), found
    return float(found)


@dataclass(frozen=True)
class ResultColumn:
    """A column of a `ResultTable`. The unit is s, B, B/s, 1/s, FLOP/s, share, × or empty."""

    key: str
    heading: str
    _: KW_ONLY
    short: str = ""
    """heading in a terminal; if empty, the terminal does not show the column"""
    spread: bool = False
    """whether a terminal shows the spread, too"""
    unit: str = ""
    meaning: str = ""

    def means(self, meaning: str) -> "ResultColumn":
        """The column with an explanation, which includes its formula."""
        return replace(self, meaning=meaning)


@dataclass(frozen=True, kw_only=True)
class ResultTable:
    """Rows of values by column key. ``words`` say what the table shows."""

    key: str
    title: str
    words: str = ""
    columns: Sequence[ResultColumn]
    rows: Sequence[Row]

    def __post_init__(self) -> None:
        known = {column.key for column in self.columns}
        assert all(row.keys() <= known for row in self.rows), (self.key, known)

    def to_csv(self) -> str:
        """One CSV column per table column, with its unit. A column with spreads gets three more: low, high and n."""
        header: list[str] = []
        columns: list[list[Any]] = []
        for column in self.columns:
            unit = f" [{column.unit}]" if column.unit else ""
            cells = [row.get(column.key) for row in self.rows]
            header.append(f"{column.key}{unit}")
            columns.append([cell.value if isinstance(cell, Spread) else cell for cell in cells])
            if any(isinstance(cell, Spread) for cell in cells):
                header += [f"{column.key}_low{unit}", f"{column.key}_high{unit}", f"{column.key}_n"]
                spreads = [cell if isinstance(cell, Spread) else None for cell in cells]
                columns += [[one and getattr(one, name) for one in spreads] for name in ("low", "high", "n")]
        return csv_text([header, *zip(*columns, strict=True)])


@dataclass(kw_only=True)
class Result:
    """The result of a benchmark. ``conditions`` hold for all its numbers, as text by name."""

    kind: str
    title: str
    conditions: Mapping[str, str]
    clock: str = "real"
    """of its times: ``real`` or ``simulated``"""
    profile: str = ""
    """the name of the simulated device, if the results depend on it"""
    sentences: list[str] = field(default_factory=list)
    """the findings, one sentence each"""
    notes: list[str] = field(default_factory=list)
    """what readers should know about the numbers"""
    tables: list[ResultTable] = field(default_factory=list)


class BenchFolder:
    """The folder of a running benchmark. It always shows what has been measured so far."""

    def __init__(self, folder: RunFolder, result: Result) -> None:
        self.path = folder.path
        self.result = result
        self._folder = folder

    def run_path(self, name: str) -> Path:
        """Where to put the folder of a run."""
        return self.path / RUNS / name

    def save(self) -> None:
        """Write the current result."""
        self._update(**asdict(self.result))
        with disk_errors(self.path):
            (self.path / TABLES).mkdir(exist_ok=True)
        for table in self.result.tables:
            self._folder.write_bytes(f"{TABLES}/{table.key}.csv", csv_bytes(table.to_csv()))

    def _update(self, **changes: Any) -> None:
        self._folder.write_json(RESULT, _finite(self._folder.read_json(RESULT) | changes))


@contextmanager
def bench_folder(path: Path, result: Result, command: str) -> Iterator[BenchFolder]:
    """Create the folder of a benchmark. At the end, save the result and how the benchmark ended.

    Raises UserError if the folder is not empty. A benchmark that fails before its first result leaves no folder.
    """
    head = {
        "status": "running",
        "error": None,
        "created": timestamp(),
        "command": command,
        "versions": versions(),
        "hardware": hardware(),
        "revision": revision(),
    }
    bench = BenchFolder(RunFolder.create(path, {RESULT: head | asdict(result)}), result)
    try:
        yield bench
        bench.save()
    except KeyboardInterrupt:
        bench.save()
        bench._update(status="stopped", error="interrupted")
        raise KeyboardInterrupt(f"the results so far are in {path}" if result.tables else "") from None
    except Exception as error:
        if isinstance(error, UserError) and not result.tables:
            bench._folder.discard()
        else:
            bench.save()
            bench._update(status="failed", error=str(error) or type(error).__name__)
        raise
    bench._update(status="finished")


def _finite(value: Any) -> Any:
    """Replace infinities and NaN by None, because JSON has neither."""
    if isinstance(value, dict):
        return {key: _finite(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(entry) for entry in value]
    return None if isinstance(value, float) and not isfinite(value) else value
