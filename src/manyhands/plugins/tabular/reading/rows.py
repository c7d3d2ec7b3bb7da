"""The cells of a table by column, and where each row came from, so that errors can name the file and the line."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Self

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.reading.cells import Cells, Numbers, Places, as_text, may_have, numbers
from manyhands.plugins.tabular.reading.layout import SNIFFED, UNNAMED
from manyhands.plugins.tabular.reading.words import Name, as_option, doubts, loose, names_of, respelled
from manyhands.tasks.samples.spelling import tidy
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn


class Ambiguous(UserError):
    """Cells that can mean two things. The message names the option that decides."""


@dataclass(frozen=True, eq=False, kw_only=True)
class Rows:
    """The content of a file or of a DataFrame."""

    file: Path
    columns: Mapping[str, Cells]
    lines: Places
    """where each row begins"""
    unit: str = "line"
    """what `lines` counts"""
    delimiter: str = ","
    index: Cells | None = None
    """the names of the rows, which pandas and R write in a first column without a name"""
    unnamed: frozenset[str] = frozenset()
    """the other columns that had no name"""
    quoted: frozenset[str] = frozenset()
    """the columns of JSON that have only strings"""
    categorical: frozenset[str] = frozenset()
    """the columns of numbers that pandas has saved as categories"""
    nested: Mapping[str, int] = field(default_factory=dict)
    """for the columns with lists or objects: the first row with one"""
    is_leaf: bool = False
    """whether the file has LEAF's form, which says which columns are the clients and the target"""

    def __len__(self) -> int:
        return len(self.lines)

    @property
    def has_header(self) -> bool:
        return len(self.unnamed) < len(self.columns)

    def where(self, row: int | np.integer) -> str:
        """``data.csv, line 7``"""
        return f"{self.file}, {self.unit} {self.lines[row]}"

    def only(self, kept: NDArray[np.bool_]) -> Self:
        """The rows for which ``kept`` is true."""
        count = int(kept.sum())
        are_first = kept[:count].all()

        def part(cells: Cells) -> Cells:
            return cells[:count] if are_first else cells.filter(kept)

        columns = {name: part(cells) for name, cells in self.columns.items()}
        return replace(self, columns=columns, lines=self.lines[kept], index=self.index and part(self.index))

    def find(self, names: Sequence[str]) -> str | None:
        """The first of these columns that the file has. Case, and spaces instead of underscores, do not matter."""
        found = (name if name in self.columns else self._spelled.get(loose(name)) for name in names)
        return next(filter(None, found), None)

    @cached_property
    def _spelled(self) -> dict[str, str]:
        numbers = {name.removeprefix(UNNAMED): name for name in self.unnamed}
        options = {loose(as_option(name)): name for name in self.columns if as_option(name)}
        return numbers | options | {loose(name): name for name in self.columns}

    def option_for(self, column: str) -> str:
        """How to write a column in an option, so that it needs no quotes: ``weight_kg`` for weight (kg)."""
        return as_option(column) if self.find([as_option(column)]) == column else column

    def column(self, option: str, names: Sequence[str]) -> str:
        """The first of these columns that the file has; otherwise raises UserError, which names the ``option``."""
        if found := self.find(names):
            return found
        lacks = f"has no column '{names[0]}'" if len(names) == 1 else f"has no column with a usual name for {option}"
        columns = ", ".join(map(self.option_for, self.columns))
        raise UserError(f"{self.file} {lacks}: choose one with {option}=COLUMN, from {columns:.300}")

    def cells(self, column: str) -> Cells:
        """The cells of a column; raises UserError if one is a list or an object."""
        if column in self.nested:
            raise UserError(f"{self.where(self.nested[column])}: '{column}' must be a text or a number")
        return self.columns[column]

    def texts(self, column: str) -> list[str]:
        """The `cells` as texts; missing ones are empty."""
        return list(as_text(self.cells(column)).to_pylist())

    def text(self, column: str, row: int | np.integer) -> str:
        return str(as_text(self.columns[column].slice(row, 1))[0])

    def decimal(self, columns: Sequence[str], advice: str = "add the option decimal=point or decimal=comma") -> str:
        """The decimal mark with which more cells of these columns are numbers: ``point`` or ``comma``.

        Raises UserError with the ``advice`` if no cell shows it, and it makes a difference.
        """
        commas = {column for column in columns if may_have(self.columns[column], b",")}
        if not commas and self.delimiter != ";":
            return "point"
        marked = [column for column in columns if column in commas or may_have(self.columns[column], b".")]
        doubt = ""
        for count in (SNIFFED, len(self)):
            votes = 0
            for column in marked:
                point, comma = (numbers(self.columns[column][:count], mark) for mark in ("point", "comma"))
                if 2 * (np.isinf(point) & np.isinf(comma)).sum() > (~np.isnan(point)).sum():
                    continue  # a column of words
                votes += int(np.isinf(comma).sum() - np.isinf(point).sum())
                differing = np.flatnonzero(np.isfinite(point) & np.isfinite(comma) & (point != comma))
                if len(differing) and not doubt and (column in commas or self.delimiter == ";"):
                    row = differing[0]
                    cell = f"{self.where(row)}: '{self.text(column, row)}' in '{column}'"
                    doubt = f"{cell} can be {point[row]:g} or {comma[row]:g}: {advice}"
            if votes:
                return "point" if votes > 0 else "comma"
        if doubt:
            raise Ambiguous(doubt)
        return "point"

    def numbers(self, columns: Sequence[str], decimal: str, advice: str) -> Numbers:
        """The cells of these columns, [rows, columns]; missing ones are NaN. Raises UserError for other words."""
        values = np.column_stack([numbers(self.cells(column), decimal) for column in columns])
        for row, place in np.argwhere(np.isinf(values))[:1].tolist():
            cell = self.text(columns[place], row)
            raise UserError(f"{self.where(row)}: {cell!r:.40} in '{columns[place]}' is not a number: {advice}")
        return values


def where(tables: Sequence[Rows], row: int) -> str:
    """The file and line of a row, counted through all files."""
    return tables[0].where(row) if row < len(tables[0]) else where(tables[1:], row - len(tables[0]))


def names_in(
    tables: Sequence[Rows], option: str, column: str, trained: int = 1, words: bool = False, ignores_zeros: bool = False
) -> list[Name]:
    """`names_of` the cells of a column in all files; warns of names that look like mistakes.

    The first ``trained`` files decide how the targets are spelled. With ``words``, digits are words too.
    """
    cells = [cell for rows in tables for cell in rows.texts(rows.column(option, [column]))]
    names: list[Name] = (
        [tidy(cell) or None for cell in cells] if words else names_of(cells, ignores_zeros=ignores_zeros)
    )
    if option == "targets":
        size = sum(map(len, tables[:trained]))
        names[size:] = respelled(names[size:], names[:size])
    found = islice(doubts(Counter(name for name in names if isinstance(name, str)), classes=option == "targets"), 3)
    warn(f"{where(tables, names.index(name))}: {name!r:.40} in '{column}' {doubt}" for name, doubt in found)
    return names
