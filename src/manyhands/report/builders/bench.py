"""The builder of a benchmark's sheet, from its ``result.json``."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from manyhands.report.builders.sheets import sheet
from manyhands.report.charts.bench import bench_figures
from manyhands.report.document import Block, Figure, Figures, Formulas, Priority, Section, Table, TableColumn, each_as
from manyhands.report.findings.run_section import machine
from manyhands.report.numbers import cell_text, timing
from manyhands.report.results.grid import GridPlace, grid
from manyhands.report.results.settings import DEVICES
from manyhands.runs import commands
from manyhands.runs.folder import read_record
from manyhands.runs.format import ResultRecord
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

RESULT = "result.json"
PAGE = "report.html"
_RESULTS = ("time", "speedup", "efficiency", "compute", "acting", "communication", "bandwidth")
IN_GRID = {"strong": ("batch", *_RESULTS), "weak": ("samples", *_RESULTS)}
"""by the key of a table of scaling: the columns of its first grid"""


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
        """The tables that have rows, with the columns that have values. Titles say what kind their times are."""
        tables = []
        for table in self.record["tables"]:
            known = {key for row in table["rows"] for key, cell in row.items() if cell is not None}
            columns = [column for column in table["columns"] if column["key"] in known]
            title = f"{table['title']}, {self.timing}" if self.timing and _has_times(table) else table["title"]
            tables += [{**table, "columns": columns, "title": title}] if table["rows"] else []
        return tables

    @property
    def timing(self) -> str:
        """``simulated`` or ``measured``; empty for a validation, whose columns have both and say so."""
        if self.record["kind"] == "validate":
            return ""
        return timing(self.record.get("clock", "real"))


def bench_sheet(folder: Path) -> Section:
    """What a report shows of a benchmark. Raises UserError if it cannot be read."""
    view = BenchView.read(folder)
    record, tables = view.record, view.tables
    blocks: list[Block] = [
        *each_as("point", record["sentences"], Priority.SCREEN),
        *each_as("problem", _problems(record)),
    ]
    if any(column["key"] in ("speedup", "efficiency") for table in tables for column in table["columns"]):
        blocks.append(Formulas(has_target=False, has_weak_scaling=any(table["key"] == "weak" for table in tables)))
    by_table = bench_figures(tables)
    for table in tables:
        figures = by_table.get(table["key"], [])
        if view.timing and _has_times(table):
            figures = [_timed(figure, view.timing) for figure in figures]
        first, *details = _grids(table) if table["key"] in IN_GRID else [written_table(table)]
        blocks += [first, Figures(figures), *details]
    section = sheet(
        title=record["title"],
        kind=" · ".join(filter(None, ["Benchmark", record["kind"], record["conditions"].get("cluster")])),
        blocks=blocks,
        facts=[*record["conditions"].items(), *_machine(record)],
        notes=each_as("note", [*_device(record), *record["notes"]]),
        command=commands.quoted(record),
    )
    return replace(section, noun="benchmark")


def written_table(stored: Json) -> Table:
    """A table of ``result.json``, with its numbers as text."""
    columns, rows = stored["columns"], stored["rows"]
    return Table(
        key=stored["key"],
        title=stored["title"],
        words=stored["words"],
        header=[column["heading"] for column in columns],
        columns=[
            TableColumn(
                short=column.get("short") or "",
                meaning=column.get("meaning") or "",
                priority=Priority.SCREEN if column.get("short") else Priority.OVERVIEW,
                has_names=all(isinstance(row.get(column["key"]), str) for row in rows),
                keeps_interval=bool(column.get("spread")),
            )
            for column in columns
        ],
        rows=[[cell_text(row.get(column["key"]), column["unit"]) for column in columns] for row in rows],
        priority=Priority.SCREEN,
        may_turn=True,
    )


def _grids(stored: Json) -> list[Table]:
    """A table of scaling as a grid of its results, and for the page as another one of their details."""
    key, title = stored["key"], stored["title"]
    columns = [column for column in stored["columns"] if column["key"] not in ("strategy", "workers", "base_batch")]
    results = [column for column in columns if column["key"] in IN_GRID[key]]
    details = [column for column in columns if column not in results]
    return [
        _grid(stored, results, Priority.SCREEN),
        _grid(stored | {"key": f"{key}_details", "title": f"{title}, details", "words": ""}, details, Priority.DETAIL),
    ]


def _grid(stored: Json, columns: Sequence[Json], priority: Priority) -> Table:
    cells = {}
    for row in stored["rows"]:
        strategy = row["strategy"] if row["workers"] > 1 else ""
        place = GridPlace(strategy, row.get("base_batch") or stored["rows"][0]["batch"], row["workers"])
        cells[place] = [cell_text(row.get(column["key"]), column["unit"]) for column in columns]
    meanings = [f"{column['heading']}: {column['meaning']}" for column in columns if column.get("meaning")]
    return grid(
        cells,
        [column["heading"] for column in columns],
        corner="Total batch" if stored["key"].startswith("strong") else "Batch per worker",
        key=stored["key"],
        title=stored["title"],
        words=" ".join([stored["words"], *meanings]).strip(),
        priority=priority,
    )


def _has_times(table: Json) -> bool:
    return any(column["unit"] == "s" for column in table["columns"])


def _timed(figure: Figure, timing: str) -> Figure:
    return replace(figure, caption=f"{figure.caption} Times are {timing}.")


def _device(record: Json) -> list[str]:
    """What the profile of a simulation stands for."""
    if not (name := record.get("profile")):
        return []
    return [f"Times are simulated, not measured: each worker is {DEVICES.get(name, f'the device of {name}')}."]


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
