"""A table whose columns can be read as numbers, dates or names, in the spelling of its file."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from manyhands.plugins.tabular.column_warnings import ColumnWarnings
from manyhands.plugins.tabular.reading import cells
from manyhands.plugins.tabular.reading.cells import Numbers, Places
from manyhands.plugins.tabular.reading.files import split_name
from manyhands.plugins.tabular.reading.layout import SNIFFED, StatedHeader
from manyhands.plugins.tabular.reading.readers import read_table
from manyhands.plugins.tabular.reading.rows import Ambiguous, Rows
from manyhands.plugins.tabular.reading.totals import without_subheaders
from manyhands.plugins.tabular.reading.units import usual_unit, without_unit
from manyhands.plugins.tabular.reading.words import MISSING, NO_NAME, is_number, meaning, whole, without_decimals
from manyhands.tasks.samples.schema import LARGEST, Type
from manyhands.tasks.samples.spelling import listed, tidy
from manyhands.tasks.samples.suffixes import JSON_LINES, PARQUET
from manyhands.utils.errors import UserError

SPELLING = {"decimal": ("point", "comma"), "dates": tuple(cells.ORDERS), "header": (), "sheet": (), "na": ()}
"""the options that say how a file is written, with their values; empty if any text is allowed"""
_MOST_LISTED = 20
"""columns in an option that a warning advises"""
_WANTED = {"number": "a number", "boolean": "yes or no", "date": "a date"}


def read_as(file: Path, options: Mapping[str, str], *, keeps_subheaders: bool = False) -> Rows:
    """The rows of a file with the options of `SPELLING`."""
    header = _stated_header(options.get("header", ""))
    rows = read_table(file, header=header, sheet=options.get("sheet", ""))
    is_typed = split_name(file)[1] in (*PARQUET, *JSON_LINES, ".json")
    if is_typed or keeps_subheaders or isinstance(header, range):
        return rows
    return without_subheaders(rows)


def _stated_header(option: str) -> StatedHeader:
    if option in ("", "true", "false"):
        return option == "true" if option else None
    lines = re.fullmatch(r"([1-9]\d{0,5})(?:-(\d{1,6}))?", option)
    if not lines or not (header := range(int(lines[1]), int(lines[2] or lines[1]) + 1)):
        raise UserError(f"header must be true, false, a line such as 2, or lines such as 2-3, not {option!r:.40}")
    return header


def several(options: Mapping[str, str], option: str) -> list[str]:
    """The values of an option such as ``na=unknown+-999``."""
    return list(filter(None, map(tidy, options.get(option, "").split("+"))))


def column_and_cell(rows: Rows, entry: str) -> tuple[str | None, str]:
    """The parts of a value of ``na`` such as ``age:999`` or ``time:00:00``; no column if it holds for all."""
    for colon in reversed(list(re.finditer(":", entry))):
        if colon.start() and (column := rows.find([entry[: colon.start()]])):
            return column, entry[colon.end() :]
    return None, entry


@dataclass(frozen=True, eq=False)
class Names:
    """A column as categories."""

    texts: list[str]
    """the different cells, without stray spaces"""
    missing: NDArray[np.bool_]
    """for each of them, whether it means that there is no value"""
    places: NDArray[np.int32]
    """of each row among them"""

    def counts(self, rows: Places | slice = slice(None)) -> Counter[str]:
        """How many of these rows have each name. If all are whole numbers, 1.0 counts as 1."""
        found = np.bincount(self.places[rows], minlength=len(self.texts)) * ~self.missing
        used = [(text, count) for text, count in zip(self.texts, found.tolist(), strict=True) if count]
        are_whole = all(whole(text) is not None for text, _ in used)
        counts: Counter[str] = Counter()
        for text, count in used:
            counts[without_decimals(text) if are_whole else text] += count
        return counts

    def people(self, rows: Places, people: Places) -> Counter[str]:
        """How many people have each name in these rows. ``people`` has the number of the person for each of them."""
        _, numbers = np.unique(self.texts, return_inverse=True)  # stray spaces make no other name
        _, first = np.unique(people * len(self.texts) + numbers[self.places[rows]], return_index=True)
        return self.counts(rows[first])


class DataTable:
    """Rows with the options of `SPELLING`. Each column is converted once.

    The ``used`` columns show the decimal mark.
    """

    def __init__(
        self, rows: Rows, options: Mapping[str, str], used: Collection[str], missing: Sequence[str] = ()
    ) -> None:
        self.rows, self._options, self._used = rows, options, list(used)
        self.missing = sorted({*several(options, "na"), *missing})
        self._values: dict[tuple[str, Type], Numbers] = {}
        self._names: dict[str, Names] = {}
        self._units: dict[str, str] = {}
        self._plain: dict[str, Numbers | None] = {}
        self._sample: tuple[str | None, list[str]] = None, []
        """the last column of `sample`, and its result"""
        self.warnings = ColumnWarnings(rows)
        self._placeholders: set[tuple[str, float]] = set()

    def with_missing(self, words: Sequence[str]) -> "DataTable":
        """A table in which cells with these words count as missing too."""
        return self if set(words) <= set(self.missing) else DataTable(self.rows, self._options, self._used, words)

    @cached_property
    def decimal(self) -> str:
        bare = {column: self._without_unit(column) for column in self._used if self.unit(column)}
        return self._options.get("decimal") or replace(self.rows, columns={**self.rows.columns, **bare}).decimal(
            self._used
        )

    def unit(self, column: str) -> str:
        """What follows the number in most cells of a column, such as kg; empty if there is no such thing."""
        if column not in self._units:
            has_none = column in self.rows.nested or self.is_plain(column)
            self._units[column] = "" if has_none else usual_unit(self.cells(column))
        return self._units[column]

    def is_plain(self, column: str) -> bool:
        """Whether a column has only plain numbers and empty cells."""
        return self._plain_numbers(column) is not None

    def _plain_numbers(self, column: str) -> Numbers | None:
        if column not in self._plain:
            self._plain[column] = cells.plain_numbers(self.cells(column))
        return self._plain[column]

    def sample(self, column: str) -> list[str]:
        """Cells from all over a column, without missing ones."""
        if self._sample[0] != column:
            sampled = self.cells(column).take(self._sampled_rows)
            if (numbers := self._plain_numbers(column)) is not None and not np.isnan(numbers).any():
                found = sampled.to_numpy().tolist()
            else:
                texts = map(str.strip, cells.as_text(sampled).to_pylist())
                found = [cell for cell in texts if cell.lower() not in MISSING]
            found = found or [cell for cell in self.names(column).counts() if cell.lower() not in MISSING][:SNIFFED]
            self._sample = column, found
        return self._sample[1]

    @cached_property
    def _sampled_rows(self) -> cells.Cells:
        starts = np.arange(0, len(self.rows), max(10, 10 * len(self.rows) // SNIFFED))
        rows = (starts[:, None] + np.arange(10)).ravel()
        return pa.array(rows[rows < len(self.rows)])

    def _without_unit(self, column: str) -> cells.Cells:
        return without_unit(self.cells(column), self.unit(column))

    def cells(self, column: str) -> cells.Cells:
        found, missing = self.rows.cells(column), self._missing_in(column)
        return cells.without(found, missing) if missing and cells.is_text(found) else found

    def _missing_in(self, column: str) -> list[str]:
        """The cells that ``na`` names for all columns, and those that it names for this one, as in ``age:999``."""
        words = []
        for entry in self.missing:
            named, word = column_and_cell(self.rows, entry)
            if named in (None, column):
                words.append(word)
        return words

    def names(self, column: str) -> Names:
        if column not in self._names:
            different, places = cells.distinct(self.rows.cells(column))
            texts, own = list(map(tidy, different.to_pylist())), set(map(meaning, self._missing_in(column)))
            gaps = MISSING if all(text.lower() in MISSING or is_number(text) for text in texts) else NO_NAME
            missing = [text.lower() in gaps or bool(own and meaning(text) in own) for text in texts]
            self._names[column] = Names(texts, np.array(missing), places)
        return self._names[column]

    def gaps(self, column: str, classes: Collection[str]) -> NDArray[np.bool_]:
        """Which cells of a column are missing, whatever its type. No name of the ``classes`` is."""
        own = self.rows.cells(column)
        if not classes and not self.missing and len(own[:1000].unique()) > 500:  # it would be slow to name amounts
            return np.isnan(cells.numbers(own, "comma" if cells.may_have(own, b",") else "point"))
        names = self.names(column)
        return np.asarray(names.missing & [text not in classes for text in names.texts])[names.places]

    def values(self, column: str, kind: Type) -> Numbers:
        """The column as numbers: NaN where a cell is missing, and infinite where it is not of this type."""
        if (column, kind) not in self._values:
            convert = {"number": self._numbers, "boolean": self._truths, "date": self._days}[kind]
            self._values[column, kind] = convert(column)
        return self._values[column, kind]

    def checked(self, column: str, kind: Type) -> Numbers:
        """The column as numbers, with NaN where a cell is missing; raises UserError for a wrong cell."""
        values = self.values(column, kind)
        if len(wrong := np.flatnonzero((values > LARGEST) | (values < -LARGEST))):
            problem = f"is not {_WANTED[kind]}" if np.isinf(values[wrong[0]]) else "is too large"
            if kind == "number" and self.unit(column) and np.isinf(values[wrong[0]]):
                problem += f" in {self.unit(column)}"
            if len(wrong) > 1:
                problem += f" ({len(wrong):,} cells)"
            raise UserError(f"{self.cell(column, wrong[0])} {problem}")
        return values

    def cell(self, column: str, row: int | np.integer) -> str:
        """``data.csv, line 7: 'tall' in 'height'``"""
        return f"{self.rows.where(row)}: {self.rows.text(column, row)!r:.40} in '{column}'"

    def warn_of_placeholders(self, placeholders: Mapping[str, Sequence[float]]) -> None:
        """Say once that these numbers, by column, may stand for a missing value, and name the option for them."""
        columns_of: dict[float, list[str]] = {}
        for column, codes in placeholders.items():
            for code in codes:
                if (column, code) not in self._placeholders:
                    self._placeholders.add((column, code))
                    columns_of.setdefault(code, []).append(column)
        if columns_of and self.warnings.is_wide:
            columns_of = self._without_usual(columns_of, list(placeholders))
        for code, columns in columns_of.items():
            found = f"{_written(code)} is far from the other numbers in {listed(map(repr, columns), 3)}"
            advice = f"if it means missing, add na={self._option_for(code, columns)}"
            self.warnings.add("placeholder", f"{self.rows.file}: {found}: {advice}")

    def _without_usual(self, columns_of: Mapping[float, list[str]], numeric: Sequence[str]) -> dict[float, list[str]]:
        """Drop the codes that are ordinary in most other columns, as any brightness is among pixels."""
        values = (self.values(column, "number") for column in numeric if self.is_plain(column))
        ranges = np.array([(np.fmin.reduce(own), np.fmax.reduce(own)) for own in values]).reshape(-1, 2)

        def is_usual(code: float) -> bool:
            reaching = np.count_nonzero((ranges[:, 0] <= code) & (code <= ranges[:, 1])) - len(columns_of[code])
            return bool(2 * reaching > len(ranges))

        return {code: columns for code, columns in columns_of.items() if not is_usual(code)}

    def _option_for(self, code: float, columns: Sequence[str]) -> str:
        """The value of ``na`` that makes a number missing in these columns, and in no other if the list is short."""
        excepted = {*columns, *self.rows.nested}
        others = (column for column in self.rows.columns if column not in excepted)
        if len(columns) > 1 and not any(code in self.values(column, "number") for column in others):
            return _written(code)
        entries = [f"{self.rows.option_for(column)}:{_written(code)}" for column in columns]
        if len(entries) > _MOST_LISTED:
            return f"{_written(code)} for all columns, or list those where it does, as in na={'+'.join(entries[:2])}"
        return "+".join(entries)

    def _numbers(self, column: str) -> Numbers:
        values = self._plain_numbers(column) if self.decimal == "point" else None
        if values is None:
            values = cells.numbers(self._without_unit(column), self.decimal)
        for word in filter(is_number, self._missing_in(column)):
            with suppress(ValueError):
                values = np.where(values == float(word.replace(",", ".")), np.nan, values)
        return values

    def _truths(self, column: str) -> Numbers:
        names = self.names(column)
        known = {"0": 0, "1": 1, "n": 0, "y": 1, "f": 0, "t": 1, "none": 0}
        values = [known.get(meaning(text), np.nan if text.lower() in MISSING else np.inf) for text in names.texts]
        truths: Numbers = np.where(names.missing, np.nan, values)[names.places]
        return truths

    def _days(self, column: str) -> Numbers:
        own = self.cells(column)
        if "dates" in self._options:
            return cells.days(own, self._options["dates"])
        first, second = (cells.days(own, order, dotted="dmy") for order in cells.ORDERS)
        if not len(differing := np.flatnonzero((first != second) & ~np.isnan(first))):
            return first
        if votes := np.isinf(second).sum() - np.isinf(first).sum():
            return first if votes > 0 else second
        raise Ambiguous(
            f"{self.cell(column, differing[0])} can begin with the day or the month: add the option dates=dmy or "
            "dates=mdy"
        )


def _written(number: float) -> str:
    """With all its digits, and without an exponent, whose + would divide the values of an option."""
    return np.format_float_positional(number, trim="-")


def raise_all(problems: Sequence[UserError], rows: Rows, advice: str) -> None:
    """Raise one UserError for the problems of all columns, if there are any. The ``advice`` is for wrong cells."""
    if texts := list(dict.fromkeys(map(str, problems))):
        short = [text.removeprefix(f"{rows.file}, ") for text in texts]
        found = f"{len(texts)} columns of {rows.file} need a decision: {'; '.join(short)}" if texts[1:] else texts[0]
        raise UserError(found if all(isinstance(one, Ambiguous) for one in problems) else f"{found}. {advice}")
