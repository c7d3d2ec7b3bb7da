"""Finds out what each column of a table is, and sums it up. What the cells cannot show gets a warning or an error."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from manyhands.plugins.tabular.people import PERSON, SUBJECT, People
from manyhands.plugins.tabular.placeholders import placeholders
from manyhands.plugins.tabular.reading import cells
from manyhands.plugins.tabular.reading.cells import Numbers, Places
from manyhands.plugins.tabular.reading.layout import DELIMITERS, SNIFFED
from manyhands.plugins.tabular.reading.rows import Ambiguous
from manyhands.plugins.tabular.reading.units import WITH_UNIT
from manyhands.plugins.tabular.reading.words import FEW, TRUTHS, doubts, is_number, words_of
from manyhands.plugins.tabular.summary import ColumnSummary, Kind, Sums
from manyhands.plugins.tabular.table import DataTable, raise_all
from manyhands.tasks.samples.spelling import listed
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

_AMOUNT = re.compile(r"[-(<>~≤≥ ]*[\d.,]+([-)]| ?[a-zµ°][\w/]{0,5}| [A-Z][\w/]{0,5})?")
"""a number that cannot be used as it is, such as 72 kg, <0.5 or (12.50)"""
_READING = re.compile(rf"'?{_AMOUNT.pattern}|{WITH_UNIT.pattern}|\d+([/:]\d+)+")
"""also a blood pressure or a time of day"""
_COMPACT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])")
_PADDED = re.compile(r"0\d")
_MILLENNIUM, _FIRST_DAYS = 365_000, (-25_569, -25_567)
"""in days from 1970. For a missing date, databases write the year 1 or 9999, 1899-12-30 or 1900-01-01"""

# These match the name of a column, as in patient_id.
_ID = re.compile(r"(^|_)(id|identifier|uuid|mrn|ssn)$|^id_|^(patient|subject|user|record|case|customer|pat|p)id$")
_COUNTER = re.compile(r"(^|_)(no|nr|nbr|number|key)$|#$|^(index|idx|row|rownames|case|record|sample|encounter)$")
_DIAGNOSIS = re.compile(r"^(diag|diagnosis|dx|drg|cpt)_?\d*$")
_CODE = re.compile(r"(?<!_of)(^|_)(code|zip|zipcode|postcode|plz|icd_?\d*)$")
_DATE = re.compile(r"(^|_)(date|dob|birthdate|birthday)(_|$)")


@dataclass(frozen=True, kw_only=True)
class Roles:
    """What the user has said about the columns of a table."""

    target: str = ""
    group: str = ""
    person: str = ""
    inputs: Sequence[str]
    are_chosen: bool = False
    """whether an option has listed the inputs, so that none may be skipped"""
    numbers: Collection[str] = ()
    categories: Collection[str] = ()
    regression: bool | None = None


def kinds_of(table: DataTable, roles: Roles, advice: str) -> dict[str, Kind]:
    """What the target and each input is. Raises one UserError, with the ``advice``, for all that need a decision."""
    kinds: dict[str, Kind] = {}
    problems = {}
    for column in filter(None, (roles.target, *roles.inputs)):
        try:
            kinds[column] = kind = (_of_target if column == roles.target else _of_input)(table, column, roles)
            if kind in ("number", "date"):
                table.checked(column, kind)
        except UserError as error:
            problems[column] = error
    raise_all(list(problems.values()), table.rows, advice.format("+".join(map(table.rows.option_for, problems))))
    _warn_of_placeholders(table, roles, kinds)
    for column, kind in kinds.items():
        if kind == "category":
            _warn_of_names(table, column, classes=column == roles.target)
    table.warnings.flush()
    if skipped := [f"'{name}' ({kind})" for name, kind in kinds.items() if kind in ("identifier", "text", "empty")]:
        warn([f"{table.rows.file}: the model does not learn from {listed(skipped)}"])
    return kinds


def _of_target(table: DataTable, column: str, roles: Roles) -> Kind:
    """Words and a few whole numbers are classes. Other numbers are amounts."""
    if roles.regression is not None:
        return "number" if roles.regression else "category"
    subject = f"{table.rows.file}: '{column}'"
    if not _are_mostly_numbers(table, column):
        counts = table.names(column).counts()
        if len(counts) > max(FEW, 0.9 * counts.total()):
            raise Ambiguous(f"{subject} differs in nearly every row: choose another target, or add regression=false")
        return "category"
    values = table.values(column, "number")
    different = np.unique(values[np.isfinite(values)])
    if not _are_whole(different):
        if len(different) <= min(FEW, len(values) / 5) or _CODE.search(words_of(column)):
            warn([f"{subject} counts as an amount: if its {len(different):,} numbers are codes, add regression=false"])
        return "number"
    if len(different) <= FEW:
        if np.isinf(values).any():
            raise Ambiguous(
                f"{table.cell(column, np.isinf(values).argmax())} is not a number: correct it, or add "
                "regression=false if it is a class"
            )
        if len(different) > 10:
            warn([f"{subject} counts as {len(different)} classes: if its numbers are amounts, add regression=true"])
        return "category"
    if different[0] in (0, 1) and np.ptp(different) == len(different) - 1:
        raise Ambiguous(
            f"{subject} has {len(different):,} different whole numbers: add regression=true if they are amounts, or "
            "regression=false if they are classes"
        )
    warn([f"{subject} counts as an amount: if its {len(different):,} numbers are classes, add regression=false"])
    return "number"


def _of_input(table: DataTable, column: str, roles: Roles) -> Kind:
    if column in roles.numbers or column in roles.categories:
        return "number" if column in roles.numbers else "category"
    if column == roles.person and not roles.are_chosen:
        return "identifier"
    if column in table.rows.categorical and not PERSON.search(words_of(column)):
        counts = table.names(column).counts()
        if not _are_varied(len(counts), counts.total()):
            return "category"
    sample = table.sample(column)
    if not sample or not "".join([column, *sample]).strip(DELIMITERS):  # a spreadsheet has added its own delimiters
        return "empty"
    name, has_numbers = words_of(column), _are_mostly_numbers(table, column)
    if (not has_numbers or (_DATE.search(name) and len(sample[0]) == 8)) and _are_mostly_dates(sample):
        _warn_of_dates(table, column, sample)
        return "date"
    has_truths = not (table.is_plain(column) or TRUTHS.keys().isdisjoint(map(str.lower, sample)))
    if has_truths and not np.isinf(table.values(column, "boolean")).any():
        truths = table.values(column, "boolean")
        is_ticked = np.isnan(truths).any() and np.nanmin(truths) == np.nanmax(truths)  # the mean would tick all rows
        return "category" if is_ticked else "boolean"
    if has_numbers and _are_amounts(table, column, roles.are_chosen):
        return "number"
    different, rows = pc.count_distinct(table.cells(column)).as_py(), len(table.rows)
    if different <= rows / 2 or different < 1000:  # otherwise it does not matter how many are missing
        counts = table.names(column).counts()
        different, rows = len(counts), counts.total()
    is_varied = _are_varied(different, rows)
    is_id = PERSON.search(name) or ((_ID.search(name) or SUBJECT.search(name)) and different > FEW)
    if is_varied and not (is_id or has_numbers) and all(map(_AMOUNT.fullmatch, sample)):
        return "number"  # so that its cells are reported
    if is_varied and roles.are_chosen:
        raise UserError(f"{table.rows.file}, '{column}' has {different:,} different texts")
    if is_varied and not (is_id or has_numbers) and all(map(_READING.fullmatch, sample)):
        found = f"cells such as {sample[0]!r} in '{column}' count as text"
        table.warnings.add(
            "text", f"{table.rows.file}: {found}: to learn from them, write one plain number in each cell"
        )
        return "text"
    if is_varied or (is_id and not roles.are_chosen):
        return "text" if 2 * sum(" " in cell for cell in sample) > len(sample) else "identifier"
    if has_numbers:
        option = table.rows.option_for(column)
        table.warnings.add(
            "categories",
            f"{table.rows.file}: the numbers in '{column}' count as categories; otherwise add numbers={option}",
        )
    elif different > 10 and all(map(_READING.fullmatch, sample)):
        found = f"cells such as {sample[0]!r} in '{column}' count as categories"
        table.warnings.add(
            "readings", f"{table.rows.file}: {found}: if they are amounts, write plain numbers, or all in one unit"
        )
    return "category"


def _are_varied(different: int, rows: int) -> bool:
    """Whether so many different cells are too many for categories."""
    return different > max(10, rows / 2) or different == rows > 4


def _are_amounts(table: DataTable, column: str, is_chosen: bool) -> bool:
    """Whether a column with mostly numbers measures something, and has neither codes nor identifiers."""
    name, values = words_of(column), table.values(column, "number")
    known, wrong = values[np.isfinite(values)], np.isinf(values)
    if not is_chosen and (_CODE.search(name) or ((_ID.search(name) or PERSON.search(name)) and _are_whole(known))):
        return False
    if wrong.any():
        words = _different_cells(table, column, wrong)
        are_levels = len(np.unique(known)) + len(words) <= 10 and _are_whole(known) and wrong.sum() > 1  # 1, 2, 3+
        are_codes = sum(word[:1].isalpha() for word in words) > FEW  # 250.01, V45
        return any(map(is_number, words)) or not (wrong.mean() >= 0.05 and (are_levels or are_codes))
    if is_chosen or len(known) < 10:
        return True
    subject, option = f"{table.rows.file}: '{column}'", table.rows.option_for(column)
    first, sample = known[:5000], table.sample(column)
    different = len(np.unique(first)) if _are_whole(known) else 0
    is_unique, is_counter = different == len(first), _COUNTER.search(name) or SUBJECT.search(name)
    if (is_unique and is_counter) or (different > FEW and SUBJECT.search(name)):
        return False
    if all(map(_COMPACT_DATE.fullmatch, sample)):
        table.warnings.add(
            "dates",
            f"{subject} counts as an amount: if it has dates, write them as 2024-01-31, or put 'date' in its name",
        )
    elif (is_unique and _are_like_identifiers(known)) or (is_counter and different > max(FEW, len(first) / 2)):
        table.warnings.add(
            "identifier",
            f"{subject} looks like an identifier, but the model learns from it: if it is one, add skip={option}",
        )
    elif any(map(_PADDED.match, sample)) or _are_few_and_far(known) or (_DIAGNOSIS.search(name) and np.ptp(known) > 1):
        table.warnings.add("codes", f"{subject} counts as an amount: if its numbers are codes, add categories={option}")
    return True


def _are_like_identifiers(values: Numbers) -> bool:
    """Whether whole numbers that all differ are in order, leave no gap, or differ by more than chance."""
    least, span = values.min(), np.ptp(values)
    are_counted = (np.diff(values) > 0).all() or span == len(values) - 1
    return bool(are_counted or (least >= 1000 and len(values) ** 2 > 10 * span) or least >= 1e5)


def _warn_of_placeholders(table: DataTable, roles: Roles, kinds: Mapping[str, Kind]) -> None:
    """In the amounts, and in classes that are numbers, unless an option has said that they are classes."""
    columns = [column for column, kind in kinds.items() if kind == "number"]
    if kinds.get(roles.target) == "category" and roles.regression is None and _are_mostly_numbers(table, roles.target):
        columns.insert(0, roles.target)
    used = ~table.gaps(roles.target, ()) if roles.target else slice(None)
    table.warn_of_placeholders({column: placeholders(table.values(column, "number")[used]) for column in columns})


def _warn_of_dates(table: DataTable, column: str, sample: Sequence[str]) -> None:
    if re.match(r"\d\d?\W\w+\W\d\d\b", sample[0]):
        table.warnings.add(
            "years", f"{table.rows.file}: the years in '{column}' have two digits, so they count as 1969 to 2068"
        )
    days = table.values(column, "date")
    for row in np.flatnonzero(np.isfinite(days) & ((np.abs(days) > _MILLENNIUM) | np.isin(days, _FIRST_DAYS)))[:1]:
        table.warnings.add(
            "missing date",
            f"{table.cell(column, row)} counts as a date: if it stands for a missing one, name it with na=",
        )


def _are_few_and_far(values: Numbers) -> bool:
    """Whether values are few and far apart, like codes of diagnoses or towns, but not grades, years or round sizes."""
    different = np.unique(values[:5000])
    if not 2 < len(different) <= min(FEW, len(values) / 5):
        return False
    are_round = not (different % 5).any() or (_are_whole(4 * different) and not _are_whole(different))
    return bool(different[0] >= 100 and np.ptp(different) > 0.1 * different[0] and not are_round)


def _different_cells(table: DataTable, column: str, is_chosen: np.ndarray) -> list[str]:
    """The first few texts in the chosen rows of a column, each once."""
    return list(pc.unique(cells.as_text(table.cells(column).filter(is_chosen)))[:SNIFFED].to_pylist())


def _are_mostly_numbers(table: DataTable, column: str) -> bool:
    """Counted by rows, or by different cells: most rows of a measurement can be "not done"."""
    if table.is_plain(column):
        return True
    if table.unit(column):  # a few sizes, such as 36 months and 60 months, are categories
        values = table.values(column, "number")
        others = _different_cells(table, column, np.isinf(values))
        has_other_units = any(_READING.fullmatch(cell.strip()) for cell in others)
        return not has_other_units and len(np.unique(values[np.isfinite(values)])) > 10
    sample = table.sample(column)
    numbers = [cell for cell in sample if is_number(re.sub(r"[%$€£¥₹]", "", cell))]
    return 2 * len(numbers) > len(sample) or len(set(numbers)) > max(10, 0.75 * len(set(sample)))


def _are_mostly_dates(sample: Sequence[str]) -> bool:
    column = pa.chunked_array([sample])
    return any(np.isfinite(cells.days(column, order)).mean() > 0.5 for order in cells.ORDERS)


def _are_whole(values: Numbers) -> bool:
    return all((some == np.rint(some)).all() for some in (values[:SNIFFED], values))


def _warn_of_names(table: DataTable, column: str, classes: bool) -> None:
    names = table.names(column)
    for name, doubt in islice(doubts(names.counts(), classes=classes), 3 if classes else 1):
        table.warnings.add(
            "spelling", f"{table.cell(column, (names.places == names.texts.index(name)).argmax())} {doubt}"
        )


def summed_up(
    table: DataTable, column: str, kind: Kind, rows: Places, least: int, people: People | None = None
) -> ColumnSummary:
    """The summary of some rows of a column, without the values that fewer than ``least`` people share.

    Without ``people``, each row is another person.
    """
    summary = ColumnSummary(name=column, kind=kind)
    owners = people.numbers[rows] if people else rows
    if kind in ("category", "boolean"):
        counts = table.names(column).counts(rows)
        shared = table.names(column).people(rows, owners) if people else counts
        summary["values"] = {name: counts[name] for name in sorted(counts) if shared[name] >= least}
    if kind in ("number", "boolean", "date") and (sums := _sums(table.values(column, kind)[rows], owners, least)):
        summary["sums"] = sums
        if kind == "number" and table.unit(column):
            summary["unit"] = table.unit(column)
    return summary


def _sums(values: Numbers, owners: Places, least: int) -> Sums | None:
    """``owners`` has the number of the person for each value."""
    is_counted = ~np.isnan(values)
    if least > 1 and is_counted.any():
        different, counts = np.unique(values[is_counted], return_counts=True)
        is_usual = values == different[counts.argmax()]
        if _count_people(owners[is_counted & ~is_usual]) < least:  # a sum of zeros and one value would be that value
            is_counted = is_usual
        if _count_people(owners[is_counted]) < least:
            return None
    if not len(values := values[is_counted]):
        return None
    total = float(values.sum())
    values -= total / len(values)
    return Sums(count=len(values), sum=total, squares=float(np.square(values, out=values).sum()))


def _count_people(owners: Places) -> int:
    """`np.unique` would need seconds for a million rows."""
    return int(np.count_nonzero(np.diff(np.sort(owners)))) + 1 if len(owners) else 0
