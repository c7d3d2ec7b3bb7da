"""What a site tells of its table, and how the summaries of all sites become one schema.

A single table takes the same way, so a simulation has the schema that real sites would agree on.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import fsum, isclose, sqrt
from typing import Annotated, Literal, NotRequired, TypedDict

from manyhands.plugins.tabular.reading.words import in_order, is_number, loose, meaning
from manyhands.tasks.samples.schema import LARGEST, Column, Schema, Type
from manyhands.tasks.samples.spelling import listed
from manyhands.utils.bounds import Bounds, Count, Whole
from manyhands.utils.config.json_files import check_type
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

LEAST = 5
"""by default, a site withholds a value that fewer of its people share"""
MOST_CATEGORIES = 100
"""of one input; the most frequent ones count"""
OTHER_UNIT = 10
"""numbers that are so many times as large as others probably have another unit"""

Kind = Literal["number", "boolean", "date", "category", "identifier", "text", "withheld", "empty", "left out", "groups"]
"""the type of a column, or the reason why it is no input"""
_TYPES: tuple[Type, ...] = ("category", "date", "boolean", "number")
_UNUSED = ("left out", "groups")
_UNUSABLE = ("identifier", "text", "withheld")


class Sums(TypedDict):
    """The count and the sums of a column's cells that are not missing."""

    count: Count
    sum: Annotated[float, Bounds(least=-1e60, most=1e60)]
    squares: Annotated[float, Bounds(least=0, most=1e100)]
    """the sum of the squared deviations from their own mean: plain squares would lose the spread of large numbers"""


class ColumnSummary(TypedDict):
    name: str
    kind: Kind
    sums: NotRequired[Sums]
    unit: NotRequired[str]
    values: NotRequired[dict[str, Whole]]
    """the rows of each category or class; 0 for a class that an option has stated"""


class TableSummary(TypedDict):
    """All that a schema needs to know of a table, as plain JSON."""

    rows: Count
    """for training"""
    target: ColumnSummary
    columns: list[ColumnSummary]
    missing: list[str]
    normalise: bool


def fewest_rows(rows: int) -> int:
    """The rows that a word of a single table needs for its schema. A small table needs its rare words."""
    return min(LEAST, 1 + rows // 20)


def summary_lines(summary: TableSummary) -> list[str]:
    """The whole content of a summary, in words."""
    lines = [f"{summary['rows']:,} training rows, {'to be' if summary['normalise'] else 'not'} scaled"]
    for column in (summary["target"], *summary["columns"]):
        role = "the target, " if column is summary["target"] else ""
        parts = [f"{column['name']}: {role}{column['kind']}"]
        if sums := column.get("sums"):
            parts.append(f"count {sums['count']:,}, sum {sums['sum']:g}, squared deviations {sums['squares']:g}")
        if unit := column.get("unit"):
            parts.append(f"in {unit}")
        if values := column.get("values"):
            parts.append(", ".join(f"{name} ({count:,})" if count else name for name, count in values.items()))
        lines.append("; ".join(parts))
    if summary["missing"]:
        lines.append(f"words for missing cells: {', '.join(summary['missing'])}")
    return lines


def merge(summaries: Mapping[str, TableSummary]) -> Schema:
    """The schema for the tables of all sites, by their names. The first in the alphabet gives the order of the columns.

    Raises one UserError for all columns in which they differ. It has the names of sites and columns, but no cell.
    """
    sites = {site: check_type(TableSummary, summaries[site], f"the summary of {site}") for site in sorted(summaries)}
    rows = {site: summary["rows"] for site, summary in sites.items()}
    if problems := list(_other_options(sites)):
        raise UserError(f"the options of the tables differ: {'; '.join(problems)}")
    inputs, skipped = merged_inputs({site: summary["columns"] for site, summary in sites.items()}, rows)
    return Schema(
        target=_target({site: summary["target"] for site, summary in sites.items()}),
        inputs=inputs,
        skipped=skipped,
        missing=tuple(sorted({word for summary in sites.values() for word in summary["missing"]})),
        normalise=all(summary["normalise"] for summary in sites.values()),
    )


def merged_inputs(
    sites: Mapping[str, list[ColumnSummary]], rows: Mapping[str, int]
) -> tuple[tuple[Column, ...], dict[str, str]]:
    """The inputs and the skipped columns of a schema, from the columns and the number of rows of each site."""
    problems, inputs, skipped = [], [], {}
    for name, own in _by_name(sites).items():
        try:
            if reason := _reason_to_skip(name, own, rows):
                skipped[name] = reason
            else:
                inputs.append(_input(name, own, sum(rows.values())))
        except UserError as error:
            problems.append(str(error))
    if problems:
        raise UserError(
            f"the tables differ: {'; '.join(problems)}. Make them alike, or add an option such as skip=COLUMN or "
            "categories=COLUMN to the task of the run"
        )
    return tuple(inputs), skipped


def _other_options(sites: Mapping[str, TableSummary]) -> Iterator[str]:
    (first, usual), *others = sites.items()
    for site, summary in others:
        if loose(own := summary["target"]["name"]) != loose(usual["target"]["name"]):
            yield f"the target is '{usual['target']['name']}' at {first}, but '{own}' at {site}"
        if summary["normalise"] != usual["normalise"]:
            yield f"only one of {first} and {site} has normalise=false"


def _by_name(sites: Mapping[str, list[ColumnSummary]]) -> dict[str, dict[str, ColumnSummary]]:
    """For each column, what each site says of it. Names may differ in case, unless one site has both."""
    counts = [Counter(loose(column["name"]) for column in columns) for columns in sites.values()]
    spelled: dict[str, str] = {}
    found: dict[str, dict[str, ColumnSummary]] = {}
    for site, columns in sites.items():
        for column in columns:
            name, key = column["name"], loose(column["name"])
            name = name if any(own[key] > 1 for own in counts) else spelled.setdefault(key, name)
            found.setdefault(name, {})[site] = column
    return found


def _reason_to_skip(name: str, own: Mapping[str, ColumnSummary], rows: Mapping[str, int]) -> str:
    """Empty for an input. A small site can take categories for text, so the sites with more rows decide that."""
    usable = [site for site in own if own[site]["kind"] in _TYPES]
    unusable = [site for site in own if own[site]["kind"] in _UNUSABLE]
    if sum(rows[site] for site in unusable) >= sum(rows[site] for site in usable):
        return own[(unusable or list(own))[0]]["kind"]
    if lacking := [site for site in rows if site not in own or own[site]["kind"] in _UNUSED]:
        raise UserError(f"{listed(lacking)} {'lacks' if len(lacking) == 1 else 'lack'} '{name}', which {usable[0]} has")
    return "" if any(column.get("sums") or column.get("values") for column in own.values()) else "too few rows"


def _input(name: str, own: Mapping[str, ColumnSummary], rows: int) -> Column:
    at = {column["kind"]: site for site, column in own.items()}
    types = [kind for kind in _TYPES if kind in at]
    sums = [column["sums"] for column in own.values() if "sums" in column]
    if types in (["category"], ["category", "boolean"]):
        _warn_of_own_values(name, own)
        counts = _counts(own)
        frequent = sorted(counts, key=lambda value: (-counts[value], value))[:MOST_CATEGORIES]
        return Column(name=name, type="category", categories=in_order(frequent))
    if len(types) > 1 and not (types == ["boolean", "number"] and all(map(_is_binary, sums))):
        raise UserError(f"'{name}' is " + ", but ".join(f"a {kind} at {at[kind]}" for kind in types))
    if types == ["number"]:
        _warn_of_units(name, own)
    return replace(_scaled(name, sums, rows), type=types[0], unit=_unit(name, own))


def _unit(name: str, own: Mapping[str, ColumnSummary]) -> str:
    """The unit that the cells of a column state; raises UserError if sites state different ones."""
    site_of = {column["unit"]: site for site, column in own.items() if "unit" in column}
    if len(site_of) > 1:
        raise UserError(f"'{name}' is " + ", but ".join(f"in {unit} at {site}" for unit, site in site_of.items()))
    return next(iter(site_of), "")


def _warn_of_units(name: str, own: Mapping[str, ColumnSummary]) -> None:
    """Such as metres and centimetres, or 45% and 45: both the mean and the spread are many times as large."""
    sizes = sorted(
        (abs(sums["sum"]) / sums["count"], sqrt(sums["squares"] / sums["count"]), site)
        for site, column in own.items()
        if (sums := column.get("sums")) and sums["squares"]
    )
    if sizes:
        (low, narrow, first), (high, wide, last) = sizes[0], sizes[-1]
        if high > OTHER_UNIT * low and wide > OTHER_UNIT * narrow:
            warn([f"'{name}' is about {low:.3g} at {first}, but {high:.3g} at {last}: check that the unit is the same"])


def _is_binary(sums: Sums) -> bool:
    """Whether the numbers can all be 0 or 1, which are their own squares."""
    return isclose(sums["squares"] + sums["sum"] ** 2 / sums["count"], sums["sum"])


def _scaled(name: str, parts: list[Sums], rows: int = 0) -> Column:
    """A column with the mean and deviation of all parts, after it was filled up to ``rows`` with that mean."""
    if not (count := sum(part["count"] for part in parts)):
        raise UserError(f"no table has enough rows with a number in '{name}'")
    mean = fsum(part["sum"] for part in parts) / count
    squares = fsum(part["squares"] + part["count"] * (part["sum"] / part["count"] - mean) ** 2 for part in parts)
    std = sqrt(squares / max(rows, count))
    if max(abs(mean), std) > LARGEST:
        raise UserError(f"the numbers in '{name}' are too large")
    is_constant = std <= max(1e-8 * abs(mean), 1e-37)  # as float32 sees it
    return Column(name=name, fill=mean, mean=mean, std=1.0 if is_constant else std)


def _counts(own: Mapping[str, ColumnSummary]) -> Counter[str]:
    """The rows of each value. Male at one site is male at another, unless a site has both."""
    values = [column.get("values", {}) for column in own.values()]
    apart = {key for names in values for key, count in Counter(map(meaning, names)).items() if count > 1}
    spelled: dict[str, str] = {}
    counts: Counter[str] = Counter()
    for names in values:
        for name, count in names.items():
            counts[name if meaning(name) in apart else spelled.setdefault(meaning(name), name)] += count
    return counts


def _target(own: Mapping[str, ColumnSummary]) -> Column:
    """A number if it is one at any site: a small site can take a few amounts for classes."""
    name, counts = next(iter(own.values()))["name"], _counts(own)
    amounts = [site for site in own if own[site]["kind"] == "number"]
    numeric = {site: [is_number(meaning(value)) for value in own[site].get("values", ())] for site in own}
    numbers = amounts or [site for site in own if numeric[site] and all(map(is_number, own[site]["values"]))]
    if numbers and (words := [site for site in own if numeric[site] and not any(numeric[site])]):
        raise UserError(f"the target '{name}' has numbers at {numbers[0]}, but words at {words[0]}: make them alike")
    if amounts:
        sums = [own[site]["sums"] for site in amounts if "sums" in own[site]]
        return replace(_scaled(name, sums), fill=0.0, unit=_unit(name, own))
    if len(counts) < 2:
        raise UserError(
            f"the target '{name}' needs two classes with enough rows: choose another column with targets=COLUMN, or "
            "list them with classes=A+B"
        )
    _warn_of_own_values(name, own)
    classes, rows = in_order(counts), counts.total()
    shares = {value: counts[value] / rows for value in classes} if rows else {}
    return Column(name=name, type="category", categories=classes, shares=shares)


def _warn_of_own_values(name: str, own: Mapping[str, ColumnSummary]) -> None:
    """A site with Y and N, where the others have yes and no, would train classes or categories of its own."""
    values = {site: set(map(meaning, column.get("values", ()))) for site, column in own.items()}
    sites = Counter(value for one in values.values() for value in one)
    apart = [site for site, one in values.items() if 1 < len(one) < len(sites) and all(sites[key] == 1 for key in one)]
    if apart:
        warn([f"no other site has the values of '{name}' at {listed(apart)}: if they mean the same, spell them alike"])
