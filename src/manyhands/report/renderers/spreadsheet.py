"""A table of a page as a CSV file, in which a spreadsheet or pandas can compute with the numbers."""

import re
from base64 import b64encode
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.document import Figure, Table
from manyhands.report.renderers.text_tables import to_csv
from manyhands.runs.statistics import Estimate
from manyhands.utils.files.csv_text import csv_bytes

_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "P": 1e15}
_UNITS = {
    **{unit: (unit, 1.0) for unit in ("", "s", "%", "percentage points")},
    **{prefix + unit: (unit, factor) for prefix, factor in _PREFIXES.items() for unit in ("B", "B/s", "FLOP/s")},
    "µs": ("s", 1e-6),
    "ms": ("s", 1e-3),
    "min": ("s", 60.0),
    "h": ("s", 3600.0),
    "×": ("", 1.0),
    "/s": ("1/s", 1.0),
}
"""for each unit of a written number: the unit of its column in the file, and the factor that converts it"""
_OF_SHARES = ("%", "percentage points")
_WRITTEN = re.compile(r"([-+]?(?:\d{1,3}(?:,\d{3})+|\d+)(?:\.\d+)?(?:e[-+]\d+)?)\u00a0?(.*)")

Column = tuple[str, Sequence[object]]


class _Amount(NamedTuple):
    """The number in a cell. ``half`` is half of its 95 % interval."""

    value: object
    unit: str
    half: object = None


def csv_address(shown: Table | Figure) -> str:
    """Return an address that contains the file of a table, or of a figure's numbers. A link to it works offline."""
    if isinstance(shown, Figure):
        shown = Table(key=shown.key, title=shown.title, words="", header=shown.chart.header, rows=shown.chart.rows)
    return f"data:text/csv;base64,{b64encode(spreadsheet(shown)).decode()}"


def spreadsheet(table: Table) -> bytes:
    """Return the content of a table's file. Each column of numbers has one unit, which its heading names."""
    if table.plain is None:
        headings, columns = zip(*_columns(table), strict=True) if table.rows else (table.header, ())
        table = replace(table, plain=(headings, list(zip(*columns, strict=True))))
    return csv_bytes(to_csv(table))


def _columns(table: Table) -> Iterator[Column]:
    for place, (heading, column) in enumerate(table.headed_columns):
        cells = [row[place] if place < len(row) else "" for row in table.rows]
        if column.has_names or (place == 0 and all(Cell.of(cell).value is None for cell in cells)):
            yield heading, cells
        else:
            yield from _in_numbers(heading, cells)
    yield from _unless_empty("Details", [", ".join(marks.details) for marks in table.marks])
    yield from _unless_empty("Group", [marks.group for marks in table.marks])


def _in_numbers(heading: str, cells: Sequence[str]) -> Iterator[Column]:
    """Yield the numbers of a column, their intervals, and its other texts, such as "not reached"."""
    cells = ["" if cell == numbers.NONE else cell for cell in cells]
    amounts = [_amount(Cell.of(cell)) for cell in cells]
    units = {amount.unit for amount in amounts if amount}
    if len(units) != 1:
        yield heading, cells
        return
    unit = f" ({name})" if (name := units.pop()) else ""
    yield f"{heading}{unit}", [amount and amount.value for amount in amounts]
    yield from _unless_empty(f"{heading} ±{unit}", [amount and amount.half for amount in amounts])
    notes = [cell if not amount or "(" in cell else "" for cell, amount in zip(cells, amounts, strict=True)]
    yield from _unless_empty(f"{heading}, note", notes)


def _amount(cell: Cell) -> _Amount | None:
    """Return the number in a cell, with all digits if the cell remembers them; None if it has other text."""
    match = _WRITTEN.fullmatch(cell.brief.replace("−", "-"))
    if match is None or match[2] not in _UNITS:
        return None
    digits, (unit, factor) = match[1].replace(",", ""), _UNITS[match[2]]
    value, half = (cell.value.mean, cell.value.half) if isinstance(cell.value, Estimate) else (cell.value, None)
    if not isinstance(value, int | float):
        return _Amount(digits if factor == 1 else _digits(float(digits) * factor), unit)
    scale = 100 if unit in _OF_SHARES else 1
    return _Amount(_digits(scale * value), unit, None if half is None else _digits(scale * half))


def _digits(value: float) -> str:
    return f"{value:.12g}"


def _unless_empty(heading: str, cells: Sequence[object]) -> Iterator[Column]:
    if any(cells):
        yield heading, cells
