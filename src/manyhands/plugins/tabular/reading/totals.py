"""Finds the rows that are no samples: units and subtitles below the names, and sums and averages below the table."""

import numpy as np
import pyarrow.compute as pc

from manyhands.plugins.tabular.reading.cells import Cells, as_text, is_text, numbers
from manyhands.plugins.tabular.reading.layout import SNIFFED
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.words import MISSING, NUMBERS, is_number, loose
from manyhands.utils.terminal.terminal import warn

_SUMS = ("total", "totals", "grand_total", "subtotal", "sum", "sums", "summe", "gesamt")
_STATISTICS = ("average", "avg", "mean", "median", "min", "max", "count", "sd", "std", "stdev")
_MOST_SUMMED = 100
"""columns, from all over a wide table, that are added up to find a row of totals"""


def without_subheaders(rows: Rows) -> Rows:
    """The rows without those at the top that describe the columns further. A warning names each."""
    while len(rows) > 10 and rows.has_header and _begins_with_subheader(rows):
        advice = f"if it has their names, add header={rows.lines[0]}; if it is a sample, state their header=LINE"
        warn([f"{rows.where(0)} describes the columns, so it is skipped: {advice}"])
        rows = rows.only(np.arange(len(rows)) > 0)
    return rows


def _begins_with_subheader(rows: Rows) -> bool:
    """Whether the first row has only words that its columns do not have, above numbers or categories."""
    first = {column: rows.text(column, 0).strip() for column in rows.columns}
    filled = {column: cell for column, cell in first.items() if cell.lower() not in MISSING}
    if any(map(is_number, filled.values())):
        return False
    above_numbers = above_categories = 0
    for column, cell in filled.items():
        if pc.any(pc.equal(as_text(rows.columns[column][1:]), rows.text(column, 0))).as_py():
            return False
        below = [text for text in as_text(rows.columns[column][1:SNIFFED]).to_pylist() if text.lower() not in MISSING]
        if 2 * sum(is_number(text) or text[0].isdigit() for text in below) > len(below):  # also dates
            above_numbers += not (cell[0].isdigit() or cell[-1].isdigit())  # <0.5 is a measurement
        else:
            above_categories += 0 < 5 * len(set(below)) <= len(below)
    return above_numbers + above_categories > 1 or above_numbers == len(filled) == 1


def without_totals(rows: Rows) -> Rows:
    """The rows without those at the end that sum up the others. A warning names each, and any subtotal."""
    while len(rows) > 2 and _ends_in_total(rows):
        warn([f"{rows.where(-1)} has the totals or averages of the columns, so it is skipped"])
        rows = rows.only(np.arange(len(rows)) < len(rows) - 1)
    name, first = next(iter(rows.columns.items()))
    if is_text(first) and not is_number(rows.text(name, 0)):  # among numbers, such a word is an error anyway
        found = np.flatnonzero(pc.match_substring_regex(as_text(first), r"(?i)^(sub)?total\b| total$").to_numpy())
        if 0 < len(found) < len(rows) / 4:
            warn([f"{rows.where(found[0])} counts as a sample: if it has the totals of other rows, remove it"])
    return rows


def _ends_in_total(rows: Rows) -> bool:
    last = {column: rows.text(column, len(rows) - 1).strip() for column in rows.columns}
    words = {column: cell for column, cell in last.items() if cell.lower() not in MISSING and not is_number(cell)}
    titles = [(rows.columns[column], cell) for column, cell in words.items()]
    if rows.index is not None and not words:
        titles.append((rows.index, str(rows.index[-1])))
    if len(titles) == 1 and _is_title(*titles[0]):
        return True
    numeric = [column for column, cell in last.items() if is_number(cell)]
    sums = sum(_ends_in_sum(rows.columns[column]) for column in numeric[:: 1 + len(numeric) // _MOST_SUMMED])
    return len(words) < 2 and sums >= (1 if "" in last.values() and len(rows) > 10 else 2)


def _is_title(cells: Cells, cell: str) -> bool:
    """Whether the last cell is a word such as Total, and no category: a rating can be average."""
    word, above = loose(cell).rstrip(":."), as_text(cells[:-1]) if is_text(cells) else None
    if above is None or word not in (*_SUMS, *_STATISTICS) or pc.any(pc.equal(above, cell)).as_py():
        return False
    if word in ("min", "max"):  # also the names of people
        return any(loose(one) in (*_SUMS, *_STATISTICS) for one in above[-1:].to_pylist())
    return word in _SUMS or len(above) >= 10 or is_number(str(above[0]))


def _ends_in_sum(cells: Cells) -> bool:
    for decimal in NUMBERS:
        last = numbers(cells[-1:], decimal)[0]
        if np.isfinite(last) and not (np.abs(numbers(cells[:-1][:SNIFFED], decimal)) >= abs(last)).any():
            above = np.nan_to_num(numbers(cells[:-1], decimal), posinf=0, neginf=0)
            if np.count_nonzero(above) > 3 and np.isclose(above.sum(), last, rtol=1e-3):
                return True
    return False
