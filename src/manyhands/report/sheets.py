"""A benchmark or a prediction as a part of a report: findings, tables with their figures, and conditions."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from manyhands.report.charts.figure import Figure
from manyhands.report.numbers import cell_text
from manyhands.report.series import prefixes
from manyhands.report.tables import Table
from manyhands.utils.config.json_files import Json


@dataclass(frozen=True, kw_only=True)
class Sheet:
    """``tables`` have the form of those in ``result.json``; ``sections`` are the figures by the key of their table."""

    name: str  # of its folder
    title: str
    kind: str
    sentences: Sequence[str]
    problems: Sequence[str]
    tables: Sequence[Json]
    sections: Mapping[str, Sequence[Figure]]
    facts: Sequence[tuple[str, str]]
    notes: Sequence[str]
    command: str = ""
    lines: Sequence[tuple[str, str]] = ()
    """lines to copy, each after what it is for; they follow the first table"""

    @property
    def figures(self) -> list[Figure]:
        return [figure for group in self.sections.values() for figure in group]


def as_table(table: Json) -> Table:
    """A table of a sheet with its cells as texts, and the meanings of its columns."""
    meanings = [
        f"{column['heading']}: {column['meaning'].rstrip('.')}." for column in table["columns"] if column.get("meaning")
    ]
    return Table(
        key=table["key"],
        title=table["title"],
        words=" ".join(filter(None, [table["words"], *meanings])),
        header=[column["heading"] for column in table["columns"]],
        rows=[
            [cell_text(row.get(column["key"]), column["unit"]) for column in table["columns"]] for row in table["rows"]
        ],
    )


def from_table(table: Table) -> Json:
    """A table in the JSON form that a sheet holds; `as_table` converts it back."""
    return {
        "key": table.key,
        "title": table.title,
        "words": table.words,
        "columns": [{"key": name, "heading": name, "unit": "", "meaning": ""} for name in table.header],
        "rows": [dict(zip(table.header, row, strict=True)) for row in table.rows],
    }


def kept_apart(sheets: Sequence[Sheet]) -> tuple[Sheet, ...]:
    """Prepare sheets for one report. If two have the same table, their keys begin with the names of their folders."""
    counts = Counter(table["key"] for sheet in sheets for table in sheet.tables)
    return tuple(
        _prefixed(sheet, prefix) if any(counts[table["key"]] > 1 for table in sheet.tables) else sheet
        for sheet, prefix in zip(sheets, prefixes([sheet.name for sheet in sheets]), strict=True)
    )


def _prefixed(sheet: Sheet, prefix: str) -> Sheet:
    return replace(
        sheet,
        title=f"{sheet.title} ({sheet.name})",
        tables=[table | {"key": prefix + table["key"]} for table in sheet.tables],
        sections={
            prefix + key: [replace(one, key=prefix + one.key, name=one.key) for one in figures]
            for key, figures in sheet.sections.items()
        },
    )
