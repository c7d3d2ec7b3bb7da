"""Finds the column that says whose row each row is, if people have several rows.

A person is on only one side of the split into training and test, and counts once when a site withholds rare values.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import sqrt

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from manyhands.plugins.tabular.parts import one_in_ten
from manyhands.plugins.tabular.reading import cells
from manyhands.plugins.tabular.reading.cells import Places
from manyhands.plugins.tabular.reading.layout import SNIFFED
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.words import FEW, MISSING, is_number, words_of
from manyhands.tasks.samples.spelling import tidy

# These match the name of a column, as in patient_id.
PERSON = re.compile(
    r"^(patient|pat|subject|person|participant|user|customer|client|employee|member|student)"
    r"_?(id|name|no|nr|nbr|num|number|#)$|^(first|last|full|family|given|sur)_?name$|^(mrn|ssn|e_?mail(_address)?)$"
)
SUBJECT = re.compile(r"^(patient|subject|participant|name)$")
"""of people if the column has many values, but a few can be school subjects or products"""

_AMOUNT = re.compile(r"(^|_)(age|years?|height|weight|income|salary|price)(_|$)")
_OLDEST = 100
_WITH_DIGITS = re.compile(r"(?!\d+-\d\d?-\d+$|(19|20)\d\d$)[\w#-]*\d[\w#-]*")
"""a cell such as P-017 or 4711, but no year or date"""
_SEARCHED_CELLS = 500_000
"""from the top of a table, in which the columns are compared"""
_MOST_KEYS = 40
"""columns that are tried as the one with the people"""
_FIRST_ROWS = 64
"""rows that show for most pairs of columns that they do not match"""
_FEWEST_PEOPLE, _HOURS = 10, 24
"""fewer values are categories, and up to 24 can be months or hours"""
_FEWEST_NAMES = 3
"""two words, such as male and female, are no people"""
_MOST_ROWS = 100
"""that a person usually has"""
_NEARLY = 1.5
"""two columns nearly match if they have fewer than so many pairs of values for each value"""


@dataclass(frozen=True, eq=False)
class People:
    """The people of a table."""

    column: str
    numbers: Places
    """for each row, the number of its person, in the order of their first rows"""
    is_certain: bool = True
    """False if the column can also be a category, such as a town, on which other columns depend"""
    may_be_amounts: bool = False
    """whether the column can be an input that happens to differ for all people, such as their income"""

    @classmethod
    def in_column(cls, rows: Rows, column: str, *, is_certain: bool = True) -> "People":
        """A row whose cell is missing is a person of its own, unless each person is named only in their first row."""
        texts, places = cells.distinct(rows.cells(column))
        names = [tidy(text) for text in texts.to_pylist()]
        numbers = np.unique(names, return_inverse=True)[1][places]
        is_missing = np.array([name.lower() in MISSING for name in names])[places]
        named = numbers[~is_missing]
        if not is_missing[0] and is_missing.mean() >= 0.5 and len(np.unique(named)) == len(named) > 1:
            numbers = np.cumsum(~is_missing)
        else:
            numbers[is_missing] = len(names) + np.flatnonzero(is_missing)
        _, first_rows, numbers = np.unique(numbers, return_index=True, return_inverse=True)
        return cls(column, first_rows.argsort().argsort()[numbers], is_certain)

    def most_rows(self, rows: Places) -> int:
        """The most of these rows that one person has."""
        return int(np.bincount(self.numbers[rows]).max())

    def split(self, rows: Places) -> tuple[Places, Places]:
        """These rows as training and test, which gets one in ten of their people, and at least one."""
        people = np.unique(self.numbers[rows])
        tested = people[one_in_ten(len(people))[1]] if len(people) >= 10 else people[-1:]
        is_tested = np.isin(self.numbers[rows], tested)
        return rows[~is_tested], rows[is_tested]


def find_people(rows: Rows) -> People | None:
    """The people, by the name of a column or by what its cells have in common. None if each has only one row."""
    named = {}
    for column in sorted(rows.columns.keys() - rows.nested.keys()):
        if PERSON.search(name := words_of(column)) or SUBJECT.search(name):
            different = len(rows.columns[column].unique())
            if PERSON.search(name) or different > FEW:
                named[column] = different
    if not named:
        return _by_cells(rows)
    people = People.in_column(rows, max(named, key=named.__getitem__))  # two patients can have the same surname
    return people if people.numbers.max() + 1 < len(rows) else None


def _by_cells(rows: Rows) -> People | None:
    """The rows of a person repeat other cells, too: a name, a weight or a diagnosis. This holds in any language."""
    names, codes = _coded(rows)
    candidates, sizes = [], codes.max(0) + 1
    for place in _likely_keys(rows, names, codes):
        column, different = names[place], int(sizes[place])
        texts = _top(rows, column)
        has_digits = all(map(_WITH_DIGITS.fullmatch, texts))
        if not texts or not (has_digits or all(text[0].isalpha() for text in texts)):
            continue
        traits, are_adjacent = _traits(rows, names, codes, place), _are_adjacent(codes[:, place])
        are_long = min(map(len, texts)) > 3
        signs_of_a_key = are_adjacent + are_long if has_digits else 0  # an age has neither
        if traits >= (1 if has_digits else 2) or signs_of_a_key == 2:
            is_certain = signs_of_a_key > 0 and traits > 1 and different > _HOURS
            candidates.append((is_certain, traits > 0, different, has_digits, column))
    if not candidates:
        return None
    is_certain, *_, column = max(candidates)
    people = People.in_column(rows, column, is_certain=is_certain)
    return replace(people, may_be_amounts=_are_scattered_numbers(rows, column))


def _likely_keys(rows: Rows, names: list[str], codes: NDArray[np.int32]) -> list[int]:
    """The places of the columns whose values repeat as those of people do.

    Each is compared with all others, so a wide table has only `_MOST_KEYS`: first those whose rows follow one another,
    and then those that are nearest to an end of the table.
    """
    sizes, place_of = codes.max(0) + 1, {name: place for place, name in enumerate(rows.columns)}

    def unlikelihood(place: int) -> tuple[bool, int]:
        from_left = place_of[names[place]]
        return not _are_adjacent(codes[:, place]), min(from_left, len(names) - 1 - from_left)

    places = np.flatnonzero((sizes >= _FEWEST_PEOPLE) & (1.5 * sizes <= len(codes))).tolist()
    return sorted(places, key=unlikelihood)[:_MOST_KEYS]


def is_measured(rows: Rows, column: str) -> bool:
    """Whether a column is called like an amount, or has the numbers of an age. Those of people begin at 0 or 1."""
    if _AMOUNT.search(words_of(column)):
        return True
    values = _different_numbers(rows, column)
    return bool(len(values) and values.min() > 1 and values.max() <= _OLDEST)


def _different_numbers(rows: Rows, column: str) -> cells.Numbers:
    """In the order of their first rows; a word is infinite."""
    values = cells.numbers(pa.chunked_array([rows.columns[column].unique()]), "point")
    return values[~np.isnan(values)]


def _are_scattered_numbers(rows: Rows, column: str) -> bool:
    """Whether a column has numbers that neither ascend nor fill their range, as counted ones would."""
    values = _different_numbers(rows, column)
    if not len(values) or np.isinf(values).any():
        return False
    return bool((np.diff(values) < 0).any() and np.ptp(values) > 2 * len(values))


def _traits(rows: Rows, names: list[str], codes: NDArray[np.int32], place: int) -> int:
    """How many other columns, up to 2, are the same in all rows of a person, if this column names the people."""
    _, first_rows, sizes = np.unique(codes[:, place], return_index=True, return_counts=True)
    first_of_row = first_rows[codes[:, place]]
    repeats = np.flatnonzero(first_of_row != np.arange(len(codes)))
    first_rows = first_rows[sizes > 1]
    own = cells.numbers(rows.columns[names[place]].take(first_rows), "point")
    is_amount = np.isfinite(own).all()
    first_rows = first_rows[own.argsort(kind="stable")] if is_amount else first_rows

    changes = np.count_nonzero(np.diff(codes[first_rows], axis=0), axis=0)
    changes[place] = 0
    constant = np.flatnonzero(changes >= max(_FEWEST_PEOPLE / 2, len(first_rows) / 5))
    for some in (repeats[:10], repeats[:SNIFFED], repeats):  # the first rows rule out most columns
        constant = constant[(codes[np.ix_(some, constant)] == codes[np.ix_(first_of_row[some], constant)]).all(0)]
    traits = 0
    for other in constant:
        values = cells.numbers(rows.columns[names[other]].take(first_rows), "point")
        is_monotonic = np.isfinite(values).all() and len(set(np.sign(np.diff(values))) - {0}) == 1
        is_derived = is_amount and is_monotonic  # such as the same weight in pounds
        traits += not is_derived
        if traits > 1:  # more make no difference
            break
    return traits


def personal_columns(rows: Rows, columns: Sequence[str], people: People | None, *, is_target: bool) -> list[str]:
    """Those of these columns whose words may name people, even if they are few.

    A target needs more signs, because tables are often sorted by their classes, or have a code for each. So does a
    column with hundreds of rows for each word, such as the season.
    """
    names, codes = _coded(rows)
    sizes, place_of = codes.max(0) + 1, {name: place for place, name in enumerate(names)}
    first_codes = np.ascontiguousarray(codes[:_FIRST_ROWS].T)

    def is_personal(column: str) -> bool:
        if PERSON.search(words_of(column)) or SUBJECT.search(words_of(column)):
            return True
        place = place_of[column]
        own, size = codes[:, place], sizes[place]
        needs_more = is_target or len(own) > _MOST_ROWS * size
        if size < (fewest := _FEWEST_NAMES + needs_more):
            return False
        may_be_listed_by_person = not (people and people.is_certain) and (size > _FEWEST_PEOPLE or not needs_more)
        if may_be_listed_by_person and _are_adjacent(own) and not any(map(is_number, _top(rows, column))):
            return True
        others = np.flatnonzero((sizes >= fewest) & (sizes < _NEARLY * size))
        for other in others[_count_pairs(own[:_FIRST_ROWS], first_codes[others]) < _NEARLY * size]:
            pairs = len(np.unique(own + size * codes[:, other]))
            if other != place and pairs < _NEARLY * min(size, sizes[other]):  # as names go with addresses or ages
                return True
        return False

    return list(filter(is_personal, columns))


def _count_pairs(codes: NDArray[np.int32], others: NDArray[np.int32]) -> Places:
    """Count the different pairs that the codes of a column, [rows], make with each of the others, [columns, rows]."""
    pairs = np.sort(others * len(codes) + codes, axis=1)
    return np.asarray(1 + np.count_nonzero(np.diff(pairs, axis=1), axis=1))


def are_few(counts: Counter[str], people: int | np.integer) -> bool:
    """Whether the words of a column are few for so many people. ``counts`` says how many of them have each word."""
    return len(counts) <= min(FEW, sqrt(max(people, counts.total())))  # a person can have several words


def _are_adjacent(codes: NDArray[np.int32]) -> bool:
    """Whether the rows with each value follow one another."""
    return bool(np.count_nonzero(np.diff(codes)) == codes.max())


def _top(rows: Rows, column: str) -> list[str]:
    """The first cells of a column, without the missing ones."""
    texts = map(tidy, cells.as_text(rows.columns[column][:SNIFFED]).to_pylist())
    return [text for text in texts if text.lower() not in MISSING]


def _coded(rows: Rows) -> tuple[list[str], NDArray[np.int32]]:
    """The names of the columns, and their first cells as numbers in the order of appearance, [rows, columns]."""
    names = sorted(rows.columns)
    count = max(1000, _SEARCHED_CELLS // len(names))
    return names, np.column_stack([cells.distinct(rows.columns[name][:count])[1] for name in names])
