"""What the text of one cell means: a name, a number, yes or no, or nothing."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from manyhands.tasks.samples.spelling import tidy

NO_NAME = frozenset(("", "na", "n/a", "#n/a", "<na>", "n.a.", "nan", "null", "?", ".", "\\n"))
"""what people write for a missing class or category, in lower case"""
MISSING = NO_NAME | {"none", "nat", "-", "--", "–", "—"}
"""what people write for a missing number or date"""
FEW = 20
"""so many different whole numbers can be classes or codes"""
TRUTHS = {"no": 0, "yes": 1, "false": 0, "true": 1}
THOUSANDS = {"point": "[, '’]", "comma": "[. '’]"}
"""the separators of thousands, by the decimal mark"""
NUMBERS = {
    decimal: rf"^[+-]?((\d+|[1-9]\d{{0,2}}({THOUSANDS[decimal]}\d{{3}})+)({mark}\d*)?|{mark}\d+)([eE][+-]?\d+)?$"
    for decimal, mark in (("point", r"\."), ("comma", ","))
}
_NUMBER = re.compile("|".join(NUMBERS.values()))
_SIGNS = str.maketrans("−－＋．，", "--+.,")
"""as typesetters and East Asian keyboards write them"""

Name = int | str | None
"""a class or a group; None if the cell is empty"""


def loose(name: str) -> str:
    """A key that is equal for names that differ only in case, or in spaces, hyphens and underscores."""
    return re.sub(r"[\s_-]+", "_", unicodedata.normalize("NFKC", name).strip().casefold())


def words_of(column: str) -> str:
    """``patient_id`` for PatientID."""
    return loose(re.sub(r"(?<=[a-z])(?=[A-Z])|\.", " ", column))


def as_option(column: str) -> str:
    """The name of a column without the characters that mean something in an option or to a shell."""
    return re.sub(r"[^\w.-]+", "_", column).strip("_")


def plain(cell: str) -> str:
    """A cell with the digits, signs and spaces of ASCII."""
    if cell.isascii():
        return cell.strip()
    return re.sub(r"[^\D0-9]", lambda digit: str(int(digit[0])), tidy(cell).translate(_SIGNS))


def is_number(cell: str) -> bool:
    """Whether a cell has digits that make a number, with a decimal point or comma."""
    return bool(_NUMBER.match(plain(cell)))


def whole(word: str) -> int | None:
    """The whole number that a word is: 3, 3.0 or 3E+00, but not 3.000, which can be three thousand."""
    word = word.translate(_SIGNS)
    if plain := re.fullmatch(r"([+-]?\d{1,18})([.,](0|00|0{4,}))?", word):
        return int(plain[1])
    if re.fullmatch(r"[+-]?\d(\.\d+)?[eE]\+0?\d", word) and float(word).is_integer():
        return int(float(word))
    return None


def without_decimals(word: str) -> str:
    """A `whole` number in its usual spelling: 3 for 3.0. A code such as 0420 keeps its zeros."""
    return word if re.fullmatch(r"0\d+", word) else str(whole(word))


def names_of(cells: Sequence[str], *, ignores_zeros: bool = False) -> list[Name]:
    """Classes or groups: whole numbers if all cells are, so that 10 comes after 9 and 1.0 is 1; otherwise words.

    They are also words if there are both 0420 and 420, unless this ``ignores_zeros``.
    """
    words = {cell: tidy(cell) for cell in set(cells)}
    wholes = {cell: whole(word) for cell, word in words.items() if word.lower() not in MISSING}
    if None not in wholes.values():
        codes = {cell: without_decimals(words[cell]) for cell in wholes}
        are_numbers = ignores_zeros or len(set(codes.values())) == len(set(wholes.values()))
        names: Mapping[str, Name] = wholes if are_numbers else codes
        return [names.get(cell) for cell in cells]
    return [words[cell] or None for cell in cells]


def respelled(names: Sequence[Any], known: Iterable[Any]) -> list[Any]:
    """The names as they are spelled among the known ones, if only one of these fits: Dog becomes dog."""
    alike: dict[str, list[str]] = {}
    for name in set(known):
        if isinstance(name, str):
            alike.setdefault(loose(name), []).append(name)
    fitting = {name: alike.get(loose(name), []) for name in set(names) if isinstance(name, str)}
    return [fitting[name][0] if len(fitting.get(name, ())) == 1 else name for name in names]


def meaning(name: str) -> str:
    """A key that is equal for spellings of one category: Male and male; 1, 01, 1.0, yes and true; 2.50 and 2,5."""
    if (number := TRUTHS.get(name.lower(), whole(name))) is not None:
        return str(number)
    if re.fullmatch(r"-?\d+[.,]\d+", name):
        return name.replace(",", ".").rstrip("0")
    sign = "-" if name.startswith("-") else ""
    return sign + loose(name).rstrip(".")


def is_word(name: str) -> bool:
    """Whether a category is more than a letter, a small number, or yes or no. A long number can identify somebody."""
    return not re.fullmatch(r"[a-z]|-?\d{1,3}(\.\d*)?", meaning(name))


def places_among(known: Sequence[str], names: Iterable[str]) -> list[int]:
    """The place of each name among the known ones, or of the only one with its `meaning`; otherwise -1."""
    exact = {tidy(name): place for place, name in enumerate(known)}
    counts = Counter(map(meaning, exact))
    alike = {meaning(name): place for name, place in exact.items() if counts[meaning(name)] == 1}
    has_zeros = any(re.fullmatch(r"0\d+", name) for name in exact)

    def place_of(name: str) -> int:
        if has_zeros and name not in exact and whole(name) is not None:
            name = without_decimals(name)  # 420.0 is 420, and not 0420
        return exact[name] if name in exact else alike.get(meaning(name), -1)

    return list(map(place_of, names))


def in_order(names: Iterable[str]) -> tuple[str, ...]:
    """Names in ascending order; if all are whole numbers, 10 comes after 9."""
    numbers = {name: whole(name) for name in sorted(names)}
    return tuple(numbers if None in numbers.values() else sorted(numbers, key=lambda name: numbers[name] or 0))


def doubts(counts: Mapping[str, int], *, classes: bool) -> Iterator[tuple[str, str]]:
    """The names that look like mistakes, each with the reason. ``counts`` has the rows of each name."""
    rows, numbers = sum(counts.values()), sum(count for name, count in counts.items() if is_number(name))
    spelled: dict[str, str] = {}
    for name, count in Counter(counts).most_common():
        if (usual := spelled.setdefault(meaning(name), name)) != name and len(name) > 1:
            yield name, f"does not count as {usual!r:.40}: if they are the same, spell them alike"
        elif numbers > 0.9 * rows and not is_number(name):
            yield name, "counts as a name of its own, although most others are numbers"
        elif classes and (name.lower() in NO_NAME or (not name.strip("-–—") and "+" not in counts)):
            yield name, "counts as a class: if it means that there is none, leave the cell empty"
        elif classes and count == 1 and rows > 5 * len(counts) and numbers < rows:
            yield name, "is a class with only this row"
