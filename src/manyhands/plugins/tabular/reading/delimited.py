"""Reads CSV. pyarrow parses it; the module ``csv`` takes over if rows are irregular, and names the line of an error."""

import io
import itertools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyarrow import csv as arrow_csv

from manyhands.plugins.tabular.reading.cells import Cells, Places, as_text, may_have
from manyhands.plugins.tabular.reading.files import split_name
from manyhands.plugins.tabular.reading.layout import (
    SNIFFED,
    UNNAMED,
    Record,
    StatedHeader,
    delimiter_of,
    header_of,
    records_of,
    stated_delimiter,
    width,
)
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.words import is_number, loose
from manyhands.tasks.samples.spelling import listed
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

Grid = tuple[list[Cells], Places]
"""columns of texts, and the line of each row"""
_BEGINNING = 2**18
"""bytes in which the header is looked for, if lines are short"""
_AT_ONCE = 20_000
"""rows that are Python's objects at a time"""


def read_delimited(file: Path, content: bytes, *, header: StatedHeader, indented: bool, spaces: bool) -> Rows:
    """The rows in UTF-8 whose lines end in ``\\n``. The options are those of `read_rows`."""
    end = content.find(b"\n", _BEGINNING + 20 * content.find(b"\n"))
    beginning, delimiter = stated_delimiter(content[: end if end > 0 else None].decode())
    from_names = beginning.split("\n", header.start - 1)[-1] if isinstance(header, range) else beginning
    delimiter = delimiter or ("\t" if split_name(file)[1] == ".tsv" else delimiter_of(file, from_names, spaces=spaces))
    indented = indented and f"{delimiter} " not in beginning.partition("\n")[0]
    first = list(itertools.islice(records_of(file, beginning, delimiter, checked=False, indented=indented), SNIFFED))
    top, grid = header_of(file, first, header), None
    if top.rows < len(first) and delimiter != " ":
        grid = _regular(content, delimiter, len(top.names), first[top.rows][0], indented)
    if grid is None:
        records = records_of(file, stated_delimiter(content.decode())[0], delimiter, indented=indented)
        grid = grid_of(file, itertools.islice(records, top.rows, None), top.names, delimiter)
    rows = named(file, top.names, grid, delimiter)
    _warn_of_swallowed_rows(rows)
    return rows


def _regular(content: bytes, delimiter: str, count: int, line: int, indented: bool) -> Grid | None:
    """The rows from a line on, if each has ``count`` cells, and all quotes are where they belong."""
    start = sum(map(len, itertools.islice(io.BytesIO(content), line - 1)))
    body, names = pa.py_buffer(content)[start:], list(map(str, range(count)))
    has_quotes = content.find(b'"', start) >= 0
    if not delimiter.isascii() or (has_quotes and not _is_well_quoted(body, delimiter)):
        return None
    try:
        table = arrow_csv.read_csv(
            body,
            arrow_csv.ReadOptions(column_names=names, use_threads=False, block_size=max(2**20, 2**13 * count)),
            arrow_csv.ParseOptions(delimiter=delimiter, newlines_in_values=has_quotes, ignore_empty_lines=False),
            arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()),
                null_values=[""],
                strings_can_be_null=True,
                check_utf8=False,
            ),
        )
    except pa.ArrowInvalid:
        return None
    columns, heights = table.columns, np.ones(len(table), np.int64)
    for cells in columns:
        if has_quotes and may_have(cells, b"\n"):
            heights += pc.count_substring(as_text(cells), "\n").to_numpy()
    spaced = [
        not indented and may_have(cells, b" ") and pc.any(pc.starts_with(cells, " ")).as_py() for cells in columns
    ]
    if has_quotes and any(spaced):
        return None  # only the spaces in quotes count
    columns = [pc.ascii_ltrim(cells, " ") if trim else cells for cells, trim in zip(columns, spaced, strict=True)]
    return columns, line + heights.cumsum() - heights


def _is_well_quoted(body: pa.Buffer, delimiter: str) -> bool:
    """Whether each cell that begins with a quote ends with one. pyarrow would read on, and lose rows."""
    end = rf"\x{ord(delimiter):02x}\n"
    cell = rf'(?:"(?:[^"]|"")*"|[^"{end}][^{end}]*|)'
    whole = pa.Array.from_buffers(pa.large_binary(), 1, [None, pa.py_buffer(np.array([0, len(body)], np.int64)), body])
    return bool(pc.match_substring_regex(whole, rf"\A{cell}(?:[{end}]{cell})*\z")[0].as_py())


def grid_of(file: Path, records: Iterable[Record], names: Sequence[str], delimiter: str = ",") -> Grid:
    """Records as columns; raises UserError if one does not have a cell for each name."""
    count, least, left = len(names), width(names) or len(names), _with_whole_titles(records, names)
    chunks: list[list[pa.Array]] = [[] for _ in names]
    lines: list[int] = []
    while some := list(itertools.islice(left, _AT_ONCE)):
        for line, cells in some:
            if len(cells) != count:
                if (len(cells) < least and not is_total(cells)) or width(cells) > count:
                    noun = "cell" if len(cells) == 1 else "cells"
                    advice = f"give it a cell for each column, and put quotes around cells with {delimiter!r}"
                    if width(cells) == 1:
                        advice = f"if it is a title or a note, remove the line; otherwise {advice}"
                    if not lines and len(cells) > count and not any(map(is_number, cells)):
                        advice += f"; if it has the names of the columns, add the option header={line}"
                    raise UserError(
                        f"{file}, line {line} has {len(cells)} {noun}, but there are {least} columns: {advice}"
                    )
                cells += [""] * (count - len(cells))
        lines += [line for line, _ in some]
        for place, own in enumerate(chunks):
            own.append(pa.array([cells[place] or None for _, cells in some], pa.string()))
    return [pa.chunked_array(own, pa.string()) for own in chunks], np.array(lines, np.int64)


def _with_whole_titles(records: Iterable[Record], names: Sequence[str]) -> Iterator[Record]:
    """The records, in which a title above a repeated header has a cell for each column, as in a spreadsheet."""
    header = list(names[: width(names)])
    end: Record = (0, [])
    for (line, cells), (_, below) in itertools.pairwise(itertools.chain(records, [end])):
        is_word = len(cells) == 1 and not is_number(cells[0])
        if is_word and header and [cell.strip() for cell in below[: width(below)]] == header:
            cells.extend([""] * (len(names) - 1))
        yield line, cells


def _titles(columns: Sequence[Cells], is_header: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Which rows have only a word in their first cell, and stand directly above a repeated header."""
    is_title = np.append(is_header[1:], False)
    for row in np.flatnonzero(is_title):
        first, *others = (cells[row].as_py() or "" for cells in columns)
        is_title[row] = bool(others) and width([first, *others]) == 1 and not is_number(first)
    return is_title


def named(file: Path, names: Sequence[str], grid: Grid, delimiter: str = ",") -> Rows:
    """The columns by name, without empty rows, repeated headers, and empty columns that have no name."""
    (columns, lines), index = grid, None
    if not len(lines):
        raise UserError(f"{file} has no rows of data")
    is_header = _equal(columns, names) & any(names)
    is_title = _titles(columns, is_header)
    for line in lines[is_title][:1]:
        warn([f"{file}, line {line} is a title between two blocks, so it is skipped, and the blocks are one table"])
    kept = ~(is_header | is_title | _equal(columns, [""] * len(names)))
    used: list[tuple[str, Cells]] = []
    for place, (name, cells) in enumerate(zip(names, columns, strict=True)):
        if name or not any(names):
            used.append((name or f"{UNNAMED}{place + 1}", cells))
        elif not _equal([cells], [""]).all():
            if _is_index(cells) and not used:
                index = cells
            else:
                name = f"{UNNAMED}{place + 1}"
                used.append((f"{name}_" if name in names else name, cells))
    unnamed, by_name = frozenset(dict(used).keys() - set(names)), each_once(file, used)
    return Rows(file=file, columns=by_name, lines=lines, delimiter=delimiter, index=index, unnamed=unnamed).only(kept)


def each_once(file: Path, columns: Sequence[tuple[str, Cells]]) -> dict[str, Cells]:
    """The columns by name. If a name comes again, an exact copy is skipped, and another column becomes ``name.1``."""
    by_name: dict[str, Cells] = {}
    taken, renamed = {name for name, _ in columns}, []
    for name, cells in columns:
        if name not in by_name:
            by_name[name] = cells
        elif not cells.equals(by_name[name]):
            new = next(new for number in itertools.count(1) if (new := f"{name}.{number}") not in taken)
            by_name[new] = cells
            taken.add(new)
            renamed.append(new)
    if renamed:
        warn([f"{file}: some columns have the same name as an earlier one, so they are called {listed(renamed)}"])
    return by_name


def _equal(columns: Sequence[Cells], row: Sequence[str]) -> NDArray[np.bool_]:
    """Which rows have these cells."""
    same = np.ones(len(columns[0]), bool)
    for cells, cell in zip(columns, row, strict=True):
        if same.any():
            left = cells if same.all() else cells.filter(same)
            same[same.copy()] = pc.equal(pc.utf8_trim_whitespace(left), cell).fill_null(not cell).to_numpy()
    return same


def _is_index(cells: Cells) -> bool:
    """Whether a column has the numbers of rows, or a name for each."""
    first = [cell.strip() for cell in cells[:SNIFFED].drop_null().to_pylist()]
    numbers = [cell for cell in first if is_number(cell)]
    return all(map(str.isdecimal, numbers)) if numbers else len(set(first)) == len(first)


def is_total(cells: Sequence[str]) -> bool:
    """Whether a row has only numbers and a word such as Total."""
    words = [loose(cell).rstrip(":") for cell in cells if cell.strip() and not is_number(cell)]
    return words in (["total"], ["totals"], ["grand_total"], ["sum"]) and loose(cells[0]).startswith(words[0])


def _warn_of_swallowed_rows(rows: Rows) -> None:
    """Two stray quotes make one cell of all that is between them, and that is valid CSV."""
    for name, cells in rows.columns.items():
        if len(rows.columns) > 1 and may_have(cells, b"\n"):
            breaks, delimiters = (pc.count_substring(as_text(cells), one).to_numpy() for one in ("\n", rows.delimiter))
            whole = np.flatnonzero((breaks > 0) & (delimiters == breaks * (len(rows.columns) - 1)))
            if 2 * len(whole) > np.count_nonzero(breaks):
                problem = f"a quote in '{name}' makes one cell of {breaks[whole[0]] + 1:,} lines that look like rows"
                warn([f"{rows.where(whole[0])}: {problem}: if they are, remove the quote"])
