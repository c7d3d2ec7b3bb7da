"""Finds the delimiter and the header of a table from its first rows, as programs and spreadsheets write them."""

import csv
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from operator import ne
from pathlib import Path

from manyhands.plugins.tabular.reading.words import MISSING, is_number
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import read_text
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.terminal.terminal import warn

DELIMITERS = "\t;,|"
"""if several fit equally well, the first is taken: commas can also be part of numbers"""
SNIFFED = 200
"""rows from which the delimiter and the header are found"""
UNNAMED = "column"
"""with its number from 1, this is the name of a column that has none"""

Record = tuple[int, list[str]]
"""the line in which a row begins, and its cells"""
StatedHeader = bool | range | None
"""whether a table has a header, or the lines of the header, of which the first has the names; None: the cells decide"""


@dataclass(frozen=True)
class Header:
    """The top of a table."""

    names: list[str]
    """of all columns; empty for those that have none"""
    rows: int
    """how many records come before the data"""


def header_of(file: Path, records: Sequence[Record], stated: StatedHeader) -> Header:
    """The header among the first records."""
    if not records:
        raise UserError(f"{file} has no rows of data")
    if isinstance(stated, range):
        if not (places := [place for place, (line, _) in enumerate(records) if line in stated]):
            raise UserError(f"{file} has no names in line {stated.start}: choose another with header=LINE")
        first, end = places[0], places[-1] + 1
    else:
        first = _header(records)
        end = first + 1
        if first:
            warn([f"{file}: the table begins in line {records[first][0]}, so the lines above are skipped"])
    names, below = [name.strip() for name in records[first][1]], [cells for _, cells in records[end:]]
    if stated is False or (stated is None and _is_data(names, below)):
        return Header([""] * len(names), first)
    if len(names) > 1:
        names[0] = names[0].removeprefix("# ")
    is_shifted = len(below) > 1 and all(len(cells) == width(cells) == len(names) + 1 for cells in below)
    if is_shifted and all(cells[0] == str(row) for row, cells in enumerate(below, 1)):  # as R numbers the rows
        names.insert(0, "")
    return Header([re.sub(r"^Unnamed: 0(\.\d)?$", "", name) for name in names], end)


def _is_data(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether the first row is like those below: no word is above numbers, and its words come again."""
    rows = [cells for cells in below if len(cells) != len(first) or any(map(ne, map(str.strip, cells), first))]
    numbers, again = [], []
    for place, cell in enumerate(first):
        if is_number(cell):
            numbers.append(cell)
        elif cell.lower() not in MISSING:
            texts = (row[place].strip() for row in rows if place < len(row))
            column = [text for text in texts if text.lower() not in MISSING]
            if cell not in column and 2 * sum(map(is_number, column)) > len(column):
                return False
            if 2 * len(set(column)) <= len(column) or cell in column or not re.search(r"\d| ", cell):
                again.append(cell in column)  # dates, identifiers and sentences do not come again
    if len(numbers) > 2 and numbers == list(map(str, range(len(numbers)))):  # as pandas names columns
        return False
    return (any(again) or not again) if numbers else 2 * sum(again) > len(again)


def read_records(file: Path) -> tuple[list[Record], list[str]]:
    """The rows of a file that need not name its columns, without spaces and empty cells at the end; and its lines."""
    text, delimiter = stated_delimiter(read_text(file, warn=warn))
    beginning = [line for line in text[:1_000_000].split("\n") if line.strip()][:SNIFFED]
    delimiter = delimiter or max(DELIMITERS, key=lambda one: sum(one in line for line in beginning))
    records = records_of(file, text, delimiter)
    return [(line, [cell.strip() for cell in cells[: width(cells)]]) for line, cells in records], text.split("\n")


def stated_delimiter(text: str) -> tuple[str, str]:
    """The text without the words that tell Excel its delimiter, and this delimiter if there are such words."""
    stated = re.match(r'"?sep=(.)"?\n', text)
    return (text[stated.end() - 1 :], stated[1]) if stated else (text, "")


def records_of(
    file: Path, text: str, delimiter: str, *, checked: bool = True, indented: bool = False
) -> Iterator[Record]:
    """The line and the cells of each row that is not empty."""
    check_memory(10 * len(text), f"the cells of {file} need", "file")
    csv.field_size_limit(max(csv.field_size_limit(), min(len(text), 2**31 - 1)))  # a cell can be a whole book
    quoted = True
    if delimiter == "\t":  # many such files have no quoting, so a quote is just a character
        try:
            all(True for _ in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True))
        except csv.Error:
            quoted = False
    reader = csv.reader(
        io.StringIO(text, newline=None),
        delimiter=delimiter,
        skipinitialspace=not indented,
        strict=checked,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
    )
    line = 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise UserError(
            f'{file}, line {line}: a quote is not closed ({error}): write "" for a quote in a cell'
        ) from None


def width(cells: Sequence[str]) -> int:
    """The number of cells without the empty ones at the end."""
    if cells and cells[-1].strip():
        return len(cells)
    return next((len(cells) - place for place, cell in enumerate(reversed(cells)) if cell.strip()), 0)


def _header(records: Sequence[Record]) -> int:
    """The place of the row with the names. Titles and comments above it have fewer cells, or begin with #."""
    if sum(width(cells) > 1 for _, cells in records) * 2 <= len(records):
        return 0
    rows = [cells for _, cells in records]
    first = next((place for place, cells in enumerate(rows) if width(cells) > 1 and not cells[0].startswith("# ")), 0)
    if first >= 10:
        return 0
    if first and width(rows[first - 1]) == width(rows[first]) and all(map(is_number, rows[first])):
        return first - 1  # NumPy writes the names as a comment
    if len(rows) > first + 2 and _is_above_names(rows[first], rows[first + 1], rows[first + 2 : first + 22]):
        return first + 1
    for place, (cells, below) in enumerate(pairwise(rows[first:11]), first):
        if width(cells) > width(rows[first]):  # a title can have the delimiter, too: May 3, 2024
            has_names = all(cell.strip() and not is_number(cell) for cell in cells[1 : width(cells)])
            is_above_numbers = not is_number(cells[0]) and any(map(is_number, below))
            return place if has_names and is_above_numbers else first
    return first


def _is_above_names(top: Sequence[str], names: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether the top row only numbers the columns, or has titles for groups of them."""
    titles, words = ([cell.strip() for cell in cells if cell.strip()] for cells in (top, names))
    if any(is_number(word) or word.lower() in MISSING for word in words):
        return False
    columns = [column for name, column in zip(names, zip(*below, strict=False), strict=False) if name.strip()]
    if not any(2 * sum(map(is_number, column)) > len(column) for column in columns):
        return False
    return len(words) >= len(titles) if all(map(is_number, titles)) else len(words) >= 2 * len(titles)


def delimiter_of(file: Path, beginning: str, *, spaces: bool) -> str:
    """The one with which the most rows have as many cells as the header.

    If none fits, it is a space if ``spaces`` are allowed. Otherwise there is only one column.
    """

    def fitting(delimiter: str) -> int:
        records = list(islice(records_of(file, beginning, delimiter, checked=False), SNIFFED))
        names = records[_header(records)][1] if records else []
        rows = sum(len(cells) >= width(names) and len(names) >= width(cells) for _, cells in records)
        return rows * (width(names) > 1)

    fits = {delimiter: fitting(delimiter) for delimiter in DELIMITERS if delimiter in beginning}
    if any(fits.values()):
        return max(fits, key=fits.__getitem__)
    return " " if spaces and fitting(" ") and any(map(is_number, beginning[:10_000].split())) else ","
