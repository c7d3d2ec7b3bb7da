"""Reads all tables: CSV and JSON Lines, as programs and spreadsheets write them. Errors name the file and the line."""

import csv
import io
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from types import NoneType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.config.json_files import strict, unique
from manyhands.config.text_files import read_text
from manyhands.errors import UserError
from manyhands.system.machine_memory import check_memory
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
_SIGNS = str.maketrans("−－＋．，", "--+.,")
"""as typesetters and East Asian keyboards write them"""

Name = int | str | None
"""a class or a group; None if the cell is empty"""
Record = tuple[int, list[str]]
"""the line in which a row begins, and its cells"""


@dataclass(frozen=True, eq=False)
class Rows:
    """The content of a file."""

    file: Path
    columns: Mapping[str, Sequence[Any]]
    """the cells by the name of their column: texts, or the lists and objects of JSON; empty cells are ''"""
    lines: Sequence[int]
    """where each row begins in the file, counted from 1"""
    delimiter: str = ","
    quoted: frozenset[str] = frozenset()
    """the columns of JSON that have only strings"""

    def __len__(self) -> int:
        return len(self.lines)

    def where(self, row: int) -> str:
        """``data.csv, line 7``"""
        return f"{self.file}, line {self.lines[row]}"

    def find(self, names: Sequence[str]) -> str | None:
        """The first of these columns that the file has. Case, and spaces instead of underscores, do not matter."""
        spelled = {loose(column): column for column in self.columns}
        return next(filter(None, (name if name in self.columns else spelled.get(loose(name)) for name in names)), None)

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

    def numbers(
        self,
        columns: Sequence[str],
        decimal: str | None,
        advice: str,
        if_ambiguous: str = "add the option decimal=point or decimal=comma",
    ) -> NDArray[np.float64]:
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
                f"{fitting[-1][row, place]:g}: {if_ambiguous}"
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
    words = {cell: tidy(cell) for cell in set(cells)}
    wholes = {cell: _whole(word) for cell, word in words.items() if word.lower() not in MISSING}
    if None not in wholes.values():
        return [wholes.get(cell) for cell in cells]
    return [words[cell] or None for cell in cells]  # among words, "none" and "NA" can be names


def tidy(name: str) -> str:
    """A name without stray spaces, and with its accents in the form that Windows and Linux use."""
    return unicodedata.normalize("NFC", " ".join(name.replace("\u200b", "").split()))


def respelled(names: Sequence[Any], known: Iterable[Any]) -> list[Any]:
    """The names as they are spelled among the known ones, if only one of these fits: Dog becomes dog."""
    alike: dict[str, list[str]] = {}
    for name in set(known):
        if isinstance(name, str):
            alike.setdefault(loose(name), []).append(name)
    fitting = {name: alike.get(loose(name), []) for name in set(names) if isinstance(name, str)}
    return [fitting[name][0] if len(fitting.get(name, ())) == 1 else name for name in names]


def names_in(tables: Sequence[Rows], option: str, column: str, trained: int = 1, words: bool = False) -> list[Name]:
    """`names_of` the cells of a column in all files; warns of names that look like mistakes.

    The first ``trained`` files decide how the targets are spelled. With ``words``, digits are words too.
    """
    cells = cells_of(tables, option, column)
    names: list[Name] = [tidy(cell) or None for cell in cells] if words else names_of(cells)
    if option == "targets":
        size = sum(map(len, tables[:trained]))
        names[size:] = respelled(names[size:], names[:size])
    counts = Counter(name for name in names if isinstance(name, str))
    numbers = sum(count for name, count in counts.items() if is_number(name))
    doubts: list[tuple[str, str]] = []
    spelled: dict[str, str] = {}
    for name, _ in counts.most_common():
        if (usual := spelled.setdefault(loose(name).rstrip("."), name)) != name and len(name) > 1:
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
    try:
        files = {file.name.lower(): file for file in sorted(path.iterdir()) if file.is_file()}
    except (OSError, ValueError):  # it is no folder
        return []

    def named(stems: Sequence[str], suffixes: Sequence[str]) -> list[Path]:
        names = (f"{stem.lower()}{suffix}" for suffix in suffixes for stem in stems)
        return [files[name] for name in names if name in files][:1]

    for train in named(("train", "training"), SUFFIXES):
        suffixes = [train.suffix.lower(), *SUFFIXES]
        if test and Path(test).suffix:
            return [train, Path(test).expanduser()]
        if test:
            return [train, *(named([test], suffixes) or [train.with_stem(test)])]
        return [train, *named(("test", "testing", "validation", "valid", "val"), suffixes)]
    return []


def read_rows(file: Path, indented: bool = False) -> Rows:
    """Raises UserError if the file is missing, damaged, empty or too large.

    With ``indented``, cells keep the spaces at their beginning, unless the names of the columns have such spaces too.
    """
    text = _text(file)
    try:
        rows = _json_lines(file, text) if file.suffix.lower() in JSON_LINES else _delimited(file, text, indented)
    except MemoryError:
        raise UserError(f"{file} does not fit into the memory: use a smaller file") from None
    if not len(rows) or not rows.columns:
        raise UserError(f"{file} has no rows of data")
    return rows


def read_records(file: Path) -> tuple[list[Record], list[str]]:
    """The rows of a file that need not name its columns, without spaces and empty cells at the end; and its lines."""
    text, delimiter = _stated(_text(file))
    beginning = [line for line in text[:1_000_000].split("\n") if line.strip()][:SNIFFED]
    delimiter = delimiter or max(DELIMITERS, key=lambda one: sum(one in line for line in beginning))
    records = _records(file, text, delimiter)
    return [(line, [cell.strip() for cell in cells[: _width(cells)]]) for line, cells in records], text.split("\n")


def _whole(word: str) -> int | None:
    """The whole number that a word is: 3, 3.0 or 3E+00, but not 3.000, which can be three thousand."""
    word = word.translate(_SIGNS)
    if plain := re.fullmatch(r"([+-]?\d{1,18})([.,](0|00|0{4,}))?", word):
        return int(plain[1])
    if re.fullmatch(r"[+-]?\d(\.\d+)?[eE]\+0?\d", word) and float(word).is_integer():
        return int(float(word))
    return None


def loose(name: str) -> str:
    """The same for names that differ only in case, or in spaces, hyphens and underscores."""
    return re.sub(r"[\s_-]+", "_", unicodedata.normalize("NFKC", name).strip().casefold())


def _numbers(cells: Sequence[str], decimal: str) -> NDArray[np.float64]:
    """NaN for missing cells, and infinite for those that are not numbers."""
    if decimal == "point":
        with suppress(ValueError):
            return np.array(cells, np.float64)
    known = {cell: _number(cell, decimal) for cell in set(cells)}
    return np.array([known[cell] for cell in cells])


def _number(cell: str, decimal: str) -> float:
    word = " ".join(cell.split()).translate(_SIGNS).lower()
    if word in MISSING:
        return np.nan
    if word in ("true", "false"):
        return float(word == "true")
    if not _NUMBERS[decimal].fullmatch(word):
        return np.inf
    return float(re.sub("[, '’]" if decimal == "point" else "[. '’]", "", word).replace(",", "."))


def _text(file: Path) -> str:
    text = read_text(file, warn=warn)
    cells = text.count("\n") + max(map(text.count, DELIMITERS)) if len(text) > 10**7 else 0
    check_memory(5 * len(text) + 30 * cells, f"the cells of {file} need", "file")
    csv.field_size_limit(max(csv.field_size_limit(), min(len(text), 2**31 - 1)))  # a cell can be a whole book
    return text


class _Digits(str):
    """A number of JSON, as it is written."""

    __slots__ = ()


def _json_lines(file: Path, text: str) -> Rows:
    objects: dict[int, dict[str, Any]] = {}
    numbers = dict.fromkeys(("parse_int", "parse_float", "parse_constant"), _Digits)
    decoder = json.JSONDecoder(object_pairs_hook=unique, **numbers)  # type: ignore[arg-type]
    for line, content in enumerate(io.StringIO(text, newline=None), start=1):
        if not content.strip() or content.lstrip().startswith(("#", "//")):
            continue
        try:
            try:
                objects[line] = decoder.decode(content)
            except json.JSONDecodeError:
                objects[line] = decoder.decode(strict(content).strip().removesuffix(","))
        except KeyError as error:
            raise UserError(f"{file}, line {line} has {error.args[0]!r:.40} twice: write it once") from None
        except (ValueError, RecursionError) as error:
            reason = getattr(error, "msg", "nested too deeply")
            raise UserError(f"{file}, line {line} is not JSON ({reason}): write one object on each line") from None
        if not isinstance(objects[line], dict):
            raise UserError(f"{file}, line {line} is not a JSON object: write one object on each line")

    def cell(value: Any) -> Any:
        if isinstance(value, _Digits | bool):
            return str(value).lower() if isinstance(value, bool) else str(value)
        return "" if value is None else value

    names = dict.fromkeys(name for one in objects.values() for name in one)
    columns = {name: [cell(one.get(name)) for one in objects.values()] for name in names}
    others = {name for one in objects.values() for name, value in one.items() if type(value) not in (str, NoneType)}
    return Rows(file, columns, list(objects), quoted=frozenset(names.keys() - others))


def _stated(text: str) -> tuple[str, str]:
    """The text without the words that tell Excel its delimiter, and this delimiter if there are such words."""
    stated = re.match(r'"?sep=(.)"?\n', text)
    return (text[stated.end() - 1 :], stated[1]) if stated else (text, "")


def _delimited(file: Path, text: str, indented: bool) -> Rows:
    text, delimiter = _stated(text)
    delimiter = delimiter or ("\t" if file.suffix.lower() == ".tsv" else _delimiter(file, text))
    indented = indented and f"{delimiter} " not in text[:10_000].partition("\n")[0]
    records = list(_records(file, text, delimiter, indented=indented))
    if not records:
        return Rows(file, {}, [])
    first = _header(records[:SNIFFED])
    top, header = records[first][0], [name.strip() for name in records[first][1]]
    if len(header) > 1:
        header[0] = header[0].removeprefix("# ")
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


def _records(file: Path, text: str, delimiter: str, checked: bool = True, indented: bool = False) -> Iterator[Record]:
    """The line and the cells of each row that is not empty."""
    quoting: Any = csv.QUOTE_MINIMAL
    if delimiter == "\t":  # many such files have no quoting, so a quote is just a character
        try:
            all(True for _ in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True))
        except csv.Error:
            quoting = csv.QUOTE_NONE
    lines = io.StringIO(text, newline=None)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=not indented, strict=checked, quoting=quoting)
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


def _is_total(cells: Sequence[str]) -> bool:
    """Whether a row has only numbers and a word such as Total."""
    words = [loose(cell).rstrip(":") for cell in cells if cell.strip() and not is_number(cell)]
    return words in (["total"], ["totals"], ["grand_total"], ["sum"]) and loose(cells[0]).startswith(words[0])


def _width(cells: Sequence[str]) -> int:
    """The number of cells without the empty ones at the end."""
    if cells and cells[-1].strip():
        return len(cells)
    return next((len(cells) - place for place, cell in enumerate(reversed(cells)) if cell.strip()), 0)


def _header(records: Sequence[Record]) -> int:
    """The place of the row with the names. Titles and comments above it have fewer cells, or begin with #."""
    if sum(_width(cells) > 1 for _, cells in records) * 2 <= len(records):
        return 0
    rows = [cells for _, cells in records]
    first = next((place for place, cells in enumerate(rows) if _width(cells) > 1 and not cells[0].startswith("# ")), 0)
    if first >= 10:
        return 0
    if first and _width(rows[first - 1]) == _width(rows[first]) and all(map(is_number, rows[first])):
        return first - 1  # NumPy writes the names as a comment
    for place, (cells, below) in enumerate(pairwise(rows[first:11]), first):
        if _width(cells) > _width(rows[first]):  # a title can have the delimiter, too: May 3, 2024
            has_names = all(cell.strip() and not is_number(cell) for cell in cells[1 : _width(cells)])
            is_above_numbers = not is_number(cells[0]) and any(map(is_number, below))
            return place if has_names and is_above_numbers else first
    return first


def _delimiter(file: Path, text: str) -> str:
    """The one with which the most rows have as many cells as the header; a comma if there is only one column."""

    def fitting(delimiter: str) -> int:
        records = list(islice(_records(file, text[:1_000_000], delimiter, checked=False), SNIFFED))
        header = records[_header(records)][1] if records else []
        return sum(len(cells) >= _width(header) >= _width(cells) for _, cells in records) * (_width(header) > 1)

    fits = {delimiter: fitting(delimiter) for delimiter in DELIMITERS}
    return max(fits, key=fits.__getitem__) if any(fits.values()) else ","
