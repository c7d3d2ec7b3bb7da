"""Reads CSV and JSON Lines files, as programs and spreadsheets write them. Errors name the file and the line."""

import codecs
import csv
import io
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import UserError
from manyhands.system.terminal import warn

JSON_LINES = (".jsonl", ".ndjson")
SUFFIXES = (".csv", ".tsv", *JSON_LINES)
DELIMITERS = "\t;,|"
"""if several fit equally well, the first is taken: commas can also be part of numbers"""
MISSING = frozenset(("", "na", "n/a", "#n/a", "nan", "null", "none", "?", "-"))
"""what people write for a missing number, in lower case"""
SNIFFED = 200
"""rows from which the delimiter and the header are found"""
_NUMBERS = {
    decimal: re.compile(
        rf"[+-]?(\d+|[1-9]\d{{0,2}}([{others} '’]\d{{3}})+|(?=[{mark}]\d))([{mark}]\d*)?([eE][+-]?\d+)?"
    )
    for decimal, mark, others in (("point", ".", ","), ("comma", ",", "."))
}
"""numbers with a decimal point and with a decimal comma; both can have separators of thousands"""

Name = int | str | None
"""a class or a group; None if the cell is empty"""


@dataclass(frozen=True, eq=False)
class Rows:
    """The content of a file."""

    file: Path
    columns: Mapping[str, Sequence[Any]]
    """the cells by the name of their column: texts, or the lists and objects of JSON; empty cells are ''"""
    lines: Sequence[int]
    """where each row begins in the file, counted from 1"""
    delimiter: str = ","

    def __len__(self) -> int:
        return len(self.lines)

    def where(self, row: int) -> str:
        """``data.csv, line 7``"""
        return f"{self.file}, line {self.lines[row]}"

    def find(self, names: Sequence[str]) -> str | None:
        """The first of these columns that the file has. Case, and spaces instead of underscores, do not matter."""
        loose = {_loose(column): column for column in self.columns}
        return next(filter(None, (name if name in self.columns else loose.get(_loose(name)) for name in names)), None)

    def column(self, option: str, names: Sequence[str]) -> str:
        """As `find`, but raises UserError that names the option which chooses the column."""
        if found := self.find(names):
            return found
        lacks = f"has no column '{names[0]}'" if len(names) == 1 else f"has no column with a usual name for {option}"
        raise UserError(f"{self.file} {lacks}: choose one with {option}=COLUMN, from {', '.join(self.columns):.300}")

    def texts(self, column: str) -> Sequence[str]:
        """The cells of a column; raises UserError if one is a list or an object."""
        for row, cell in enumerate(self.columns[column]):
            if not isinstance(cell, str):
                raise UserError(f"{self.where(row)}: '{column}' must be a text or a number, not {cell!r:.40}")
        return self.columns[column]

    def numbers(self, columns: Sequence[str], decimal: str | None, advice: str) -> NDArray[np.float64]:
        """The cells of these columns, [rows, columns]; missing ones are NaN.

        ``decimal`` is "point" or "comma"; by default the cells decide. Raises UserError if they could be either, and
        with the ``advice`` if a cell is not a number.
        """
        cells = [self.texts(column) for column in columns]
        doubtful = self.delimiter == ";" or any("," in "".join(column) for column in cells)
        decimals = [decimal] if decimal else ["point", "comma"] if doubtful else ["point"]
        read = [np.array([_numbers(column, one) for column in cells]).T for one in decimals]
        fitting = [values for values in read if not np.isinf(values).any()]
        if not fitting:
            row, place = np.argwhere(np.isinf(min(read, key=lambda values: np.isinf(values).sum())))[0]
            cell, column = cells[place][row], columns[place]
            raise UserError(f"{self.where(row)}: {cell!r:.40} in '{column}' is not a number: {advice.format(column)}")
        for row, place in np.argwhere(np.nan_to_num(fitting[0]) != np.nan_to_num(fitting[-1]))[:1]:
            raise UserError(
                f"{self.where(row)}: '{cells[place][row]}' in '{columns[place]}' can be {fitting[0][row, place]:g} or "
                f"{fitting[-1][row, place]:g}: add the option decimal=point or decimal=comma"
            )
        return fitting[0]


def cells_of(tables: Sequence[Rows], option: str, column: str) -> list[str]:
    """The cells of a column in all files; raises UserError that names the option if a file lacks it."""
    return [cell for rows in tables for cell in rows.texts(rows.column(option, [column]))]


def where(tables: Sequence[Rows], row: int) -> str:
    """The file and line of a row, counted through all files."""
    return tables[0].where(row) if row < len(tables[0]) else where(tables[1:], row - len(tables[0]))


def names_of(cells: Sequence[str]) -> list[Name]:
    """Classes or groups: whole numbers if all cells are, so that 10 comes after 9 and 1.0 is 1; otherwise words."""
    words = {cell: unicodedata.normalize("NFC", " ".join(cell.split())) for cell in set(cells)}
    wholes = {cell: _whole(word) for cell, word in words.items() if word.lower() not in MISSING}
    if None not in wholes.values():
        return [wholes.get(cell) for cell in cells]
    return [words[cell] or None for cell in cells]  # among words, "none" and "NA" can be names


def names_in(tables: Sequence[Rows], option: str, column: str) -> list[Name]:
    """`names_of` the cells of a column in all files; warns of names that look like mistakes."""
    names = names_of(cells_of(tables, option, column))
    counts = Counter(name for name in names if isinstance(name, str))
    numbers = sum(count for name, count in counts.items() if is_number(name))
    doubts: list[tuple[str, str]] = []
    spelled: dict[str, str] = {}
    for name, _ in counts.most_common():
        if (usual := spelled.setdefault(_loose(name).rstrip("."), name)) != name and len(name) > 1:
            doubts.append((name, f"does not count as {usual!r:.40}: if they are the same, spell them alike"))
        elif numbers > 0.9 * len(names) and not is_number(name):
            doubts.append((name, "counts as a name of its own, although most others are numbers"))
        elif counts[name] == 1 and option == "targets" and len(names) > 5 * len(counts):
            doubts.append((name, "is a class with only this row"))
    warn(f"{where(tables, names.index(name))}: {name!r:.40} in '{column}' {doubt}" for name, doubt in doubts[:3])
    return names


def is_number(cell: str) -> bool:
    """Whether a cell has digits that make a number, with a decimal point or comma."""
    return any(map(str.isdigit, cell)) and any(np.isfinite(_number(cell, decimal)) for decimal in _NUMBERS)


def files_of(dataset: str, test: str | None) -> list[Path]:
    """The file for training and, if there is one, that for the test; empty unless the data set consists of such files.

    ``dataset`` is a file, or a folder with files such as ``train.csv`` and ``test.csv``. ``test`` is a file, or the
    name of one in that folder.
    """
    path = Path(dataset).expanduser()
    if path.suffix.lower() in SUFFIXES and not path.is_dir():
        return [path, *([Path(test).expanduser()] if test else [])]
    for train in (path / f"train{suffix}" for suffix in SUFFIXES):
        if train.is_file():
            if test:
                return [train, Path(test).expanduser() if Path(test).suffix else train.with_stem(test)]
            tests = (train.with_stem(part) for part in ("test", "validation", "valid", "val"))
            return [train, *islice(filter(Path.is_file, tests), 1)]
    return []


def read_rows(file: Path) -> Rows:
    """Raises UserError if the file is missing, damaged or empty."""
    text = _text(file)
    rows = _json_lines(file, text) if file.suffix.lower() in JSON_LINES else _delimited(file, text)
    if not len(rows) or not rows.columns:
        raise UserError(f"{file} has no rows of data")
    return rows


def _whole(word: str) -> int | None:
    """The whole number that a word is: 3, 3.0 or 3E+00, but not 3.000, which can be three thousand."""
    word = word.replace("−", "-")
    if plain := re.fullmatch(r"([+-]?\d{1,18})([.,](0|00|0{4,}))?", word):
        return int(plain[1])
    if re.fullmatch(r"[+-]?\d(\.\d+)?[eE]\+0?\d", word) and float(word).is_integer():
        return int(float(word))
    return None


def _loose(name: str) -> str:
    return re.sub(r"[\s_-]+", "_", unicodedata.normalize("NFKC", name).strip().casefold())


def _numbers(cells: Sequence[str], decimal: str) -> NDArray[np.float64]:
    """NaN for missing cells, and infinite for those that are not numbers."""
    if decimal == "point":
        with suppress(ValueError):
            return np.array(cells, np.float64)
    known = {cell: _number(cell, decimal) for cell in set(cells)}
    return np.array([known[cell] for cell in cells])


def _number(cell: str, decimal: str) -> float:
    word = " ".join(cell.split()).replace("−", "-").lower()
    if word in MISSING:
        return np.nan
    if word in ("true", "false"):
        return float(word == "true")
    if not _NUMBERS[decimal].fullmatch(word):
        return np.inf
    return float(re.sub("[, '’]" if decimal == "point" else "[. '’]", "", word).replace(",", "."))


def _text(file: Path) -> str:
    try:
        content = file.read_bytes()
    except OSError as error:
        raise UserError(f"cannot read {file}: {error.strerror}") from None
    wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encodings = ["utf-16"] if wide else ["utf-8-sig", "cp1252"]
    for encoding in encodings:
        with suppress(UnicodeError):
            if "\0" not in (text := content.decode(encoding)):
                if encoding == "cp1252":
                    warn([f"{file} is not UTF-8, so it is read as Windows-1252 (Western European)"])
                return text.removesuffix("\x1a")
    raise UserError(f"{file} is not a text file in a known encoding: save it as UTF-8")


def _json_lines(file: Path, text: str) -> Rows:
    objects: dict[int, dict[str, Any]] = {}
    for line, content in enumerate(io.StringIO(text, newline=None), start=1):
        if not content.strip():
            continue
        try:
            objects[line] = json.loads(content, parse_int=str, parse_float=str, parse_constant=str)
        except (ValueError, RecursionError) as error:
            reason = getattr(error, "msg", "nested too deeply")
            raise UserError(f"{file}, line {line} is not JSON ({reason}): write one object on each line") from None
        if not isinstance(objects[line], dict):
            raise UserError(f"{file}, line {line} is not a JSON object: write one object on each line")

    def cell(value: Any) -> Any:
        return "" if value is None else json.dumps(value) if isinstance(value, bool) else value

    names = dict.fromkeys(name for one in objects.values() for name in one)
    return Rows(file, {name: [cell(one.get(name)) for one in objects.values()] for name in names}, list(objects))


def _delimited(file: Path, text: str) -> Rows:
    csv.field_size_limit(max(csv.field_size_limit(), min(len(text), 2**31 - 1)))  # a cell can be a whole book
    stated = re.match(r'"?sep=(.)"?[\r\n]', text)  # for Excel
    text = text[stated.end() - 1 :] if stated else text
    delimiter = stated[1] if stated else "\t" if file.suffix.lower() == ".tsv" else _delimiter(file, text)
    records = list(_records(file, text, delimiter))
    if not records:
        return Rows(file, {}, [])
    first = _header(records[:SNIFFED])
    top, header = records[first][0], [name.strip() for name in records[first][1]]
    if all(map(is_number, filter(None, header))):
        raise UserError(f"{file}, line {top} has numbers, but it must have the names of the columns: add such a line")
    if twice := [name for name, count in Counter(filter(None, header)).items() if count > 1]:
        raise UserError(f"{file}, line {top}: two columns are called '{twice[0]}': rename one")
    if first:
        warn([f"{file}: the names of the columns are in line {top}, so the lines above are skipped"])
    width = _width(header)
    body = [(line, cells) for line, cells in records[first + 1 :] if list(map(str.strip, cells)) != header]
    if body and _is_total(body[-1][1]):
        warn([f"{file}, line {body.pop()[0]} has the totals of the columns, so it is skipped"])
    for line, cells in body:
        if len(cells) < width or _width(cells) > width:
            raise UserError(
                f"{file}, line {line} has {len(cells)} cell{'s' * (len(cells) != 1)}, but there are {width} columns: "
                f"give it a cell for each column, and put quotes around cells with {delimiter!r}"
            )
    # A column without a name has the numbers of the rows: pandas and R write one.
    named = {place: name for place, name in enumerate(header) if name and not re.fullmatch(r"Unnamed: 0(\.\d)?", name)}
    columns = {name: [cells[place] for _, cells in body] for place, name in named.items()}
    return Rows(file, columns, [line for line, _ in body], delimiter)


def _records(file: Path, text: str, delimiter: str, strict: bool = True) -> Iterator[tuple[int, list[str]]]:
    """The line and the cells of each row that is not empty."""
    quoting: Any = csv.QUOTE_MINIMAL
    if delimiter == "\t":  # many such files have no quoting, so a quote is just a character
        try:
            all(True for _ in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True))
        except csv.Error:
            quoting = csv.QUOTE_NONE
    lines = io.StringIO(text, newline=None)
    reader, line = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict, quoting=quoting), 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise UserError(
            f'{file}, line {line}: a quote is not closed ({error}): write "" for a quote in a cell'
        ) from None


def _is_total(cells: Sequence[str]) -> bool:
    """Whether a row has only numbers and a word such as Total."""
    words = [_loose(cell).rstrip(":") for cell in cells if cell.strip() and not is_number(cell)]
    return words in (["total"], ["totals"], ["grand_total"], ["sum"]) and _loose(cells[0]).startswith(words[0])


def _width(cells: Sequence[str]) -> int:
    """The number of cells without the empty ones at the end."""
    return next((len(cells) - place for place, cell in enumerate(reversed(cells)) if cell.strip()), 0)


def _header(records: Sequence[tuple[int, list[str]]]) -> int:
    """The place of the row with the names. Titles and comments above it have a single cell, or begin with #."""
    if sum(_width(cells) > 1 for _, cells in records) * 2 <= len(records):
        return 0
    wide = (place for place, (_, cells) in enumerate(records) if _width(cells) > 1 and not cells[0].startswith("# "))
    first = next(wide, 0)
    return first if first < 10 else 0


def _delimiter(file: Path, text: str) -> str:
    """The one with which the most rows have as many cells as the header; a comma if there is only one column."""

    def fitting(delimiter: str) -> int:
        records = list(islice(_records(file, text[:1_000_000], delimiter, strict=False), SNIFFED))
        header = records[_header(records)][1] if records else []
        return sum(len(cells) >= _width(header) >= _width(cells) for _, cells in records) * (_width(header) > 1)

    fits = {delimiter: fitting(delimiter) for delimiter in DELIMITERS}
    return max(fits, key=fits.__getitem__) if any(fits.values()) else ","
