"""The page, the figures and the terminal's tables of a benchmark, all from its ``result.json``."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands.config.json_files import Json
from manyhands.errors import UserError
from manyhands.report.charts.bench import bench_figures
from manyhands.report.charts.figure import Figure
from manyhands.report.export import files_of, write_file
from manyhands.report.numbers import cell_text, in_unit, mean, number
from manyhands.report.page import fill
from manyhands.report.run_section import machine
from manyhands.report.tables import Table, for_terminal
from manyhands.runs import commands
from manyhands.runs.folder import read_record
from manyhands.runs.format import ResultRecord

if TYPE_CHECKING:
    import rich.console

RESULT = "result.json"
PAGE = "report.html"
FILES = "The folder tables has the tables as CSV, and the folder figures has the charts as PDF and PNG."


@dataclass(frozen=True, kw_only=True)
class BenchView:
    """The folder of a benchmark; ``record`` is its result.json."""

    folder: Path
    record: Json

    @classmethod
    def read(cls, folder: Path) -> "BenchView":
        """Raises UserError if result.json is missing, damaged or of a newer format."""
        file = folder / RESULT
        record = read_record(file, "benchmark", ResultRecord)
        for table in record["tables"]:
            keys = {column["key"] for column in table["columns"]}
            if any(row.keys() - keys for row in table["rows"]):
                raise UserError(f"{file} is damaged: its tables must have columns, and rows with these columns")
        return cls(folder=folder, record=record)

    @property
    def tables(self) -> list[Json]:
        """The tables that have rows, with the columns that have values."""
        tables = []
        for table in self.record["tables"]:
            known = {key for row in table["rows"] for key, cell in row.items() if cell is not None}
            columns = [column for column in table["columns"] if column["key"] in known]
            tables += [{**table, "columns": columns}] if table["rows"] else []
        return tables


def is_bench(folder: Path) -> bool:
    """Whether a folder is a benchmark's."""
    return (folder / RESULT).is_file()


def write_bench(folder: Path, page: Path | None = None) -> tuple[list[Figure], dict[str, str]]:
    """Write the page of a benchmark, by default ``report.html`` in its folder.

    Returns its figures, and its tables as Markdown and LaTeX by the names of their files. The benchmark itself writes
    its tables as CSV.
    """
    view = BenchView.read(folder)
    record, sections = view.record, bench_figures(view.tables)
    figures = [figure for group in sections.values() for figure in group]
    html = fill(
        "bench.html.j2",
        figures,
        title=record["title"],
        kind=f"Benchmark · {record['kind']}",
        facts=[*record["conditions"].items(), *_machine(record)],
        sentences=record["sentences"],
        problems=_problems(record),
        notes=[*record["notes"], FILES],
        tables=view.tables,
        sections=sections,
        text=cell_text,
        command=commands.quoted(record),
    )
    write_file(page or folder / PAGE, html)
    texts = files_of([_table(table) for table in view.tables])
    return figures, {name: text for name, text in texts.items() if not name.endswith(".csv")}


def _table(table: Json) -> Table:
    meanings = [f"{column['heading']}: {column['meaning']}." for column in table["columns"] if column.get("meaning")]
    return Table(
        key=table["key"],
        title=table["title"],
        words=" ".join(filter(None, [table["words"], *meanings])),
        header=[column["heading"] for column in table["columns"]],
        rows=[
            [cell_text(row.get(column["key"]), column["unit"]) for column in table["columns"]] for row in table["rows"]
        ],
    )


def _machine(record: Json) -> list[tuple[str, str]]:
    versions = ", ".join(f"{name} {text}" for name, text in record.get("versions", {}).items())
    pairs = [("machine", machine(record)), ("versions", versions)]
    pairs += [("revision", str(record.get("revision") or "")), ("measured", str(record.get("created") or ""))]
    return [(name, text) for name, text in pairs if text]


def _problems(record: Json) -> list[str]:
    if record["status"] == "finished":
        return []
    error = f": {record['error']}" if record.get("error") else ""
    return [f"This benchmark is {record['status']}{error}. The page shows what it had measured until then."]


def terminal_tables(view: BenchView) -> list["rich.console.Group"]:
    """The tables for ``rich``, with the columns that fit in 80 characters."""
    return [_terminal_table(table) for table in view.tables]


def _terminal_table(table: Json) -> "rich.console.Group":
    columns = [column for column in table["columns"] if column.get("short")]
    words = [all(isinstance(row.get(column["key"]), str) for row in table["rows"]) for column in columns]
    left = next((place for place, text in enumerate([*words[1:], False], start=1) if not text), 1)
    rows = [[_short(row.get(column["key"]), column) for column in columns] for row in table["rows"]]
    return for_terminal([column["short"] for column in columns], rows, table["title"], left=left)


def _short(cell: Any, column: Json) -> str:
    """A cell in the terminal, without its interval if there is no room for it."""
    if isinstance(cell, dict) and not column.get("spread"):
        return in_unit(mean(number(cell)), column["unit"])
    return cell_text(cell, column["unit"])
