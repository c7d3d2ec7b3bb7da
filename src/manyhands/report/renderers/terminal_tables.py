"""Tables for a terminal of 80 columns, which ``rich`` draws. Their cells are text, never markup."""

from collections.abc import Iterable, Sequence
from io import StringIO
from itertools import takewhile

from rich import box
from rich.console import Console, Group
from rich.table import Table as RichTable
from rich.text import Text

from manyhands.report import numbers
from manyhands.report.cells import Cell, Label
from manyhands.report.document import Priority, RowMarks, Table, TableColumn
from manyhands.report.renderers.short_names import shortened, spaced, with_initials
from manyhands.utils.terminal.terminal import COLUMNS, printable, wrapped

SHORTEST_NAME = 12
"""columns that names keep however wide the numbers are"""
Columns = list[list[str]]
"""each with its heading first"""


def wrapped_lines(text: str) -> list[str]:
    return wrapped(printable(text)).splitlines()


def for_terminal(
    header: Sequence[str], rows: Iterable[Sequence[str]], title: str = "", *, left: int = 1, gap: int = 1
) -> Group:
    """A table below its title, which ``rich`` would wrap to its width. The first ``left`` columns are aligned left."""
    titles = [Text(line, style="table.title") for line in wrapped_lines(title)]
    return Group(*titles, _drawn(header, rows, left, gap))


def _drawn(header: Sequence[str], rows: Iterable[Sequence[str]], left: int, gap: int) -> RichTable:
    table = RichTable(box=box.SIMPLE_HEAD, show_edge=False, padding=(0, gap, 0, 0), pad_edge=False)
    for place, name in enumerate(header):
        table.add_column(
            Text(printable(name)), justify="left" if place < left else "right", no_wrap=place > 0, overflow="fold"
        )
    for row in rows:
        table.add_row(*(Text(printable(cell)) for cell in row))
    return table


def whole_table(table: Table) -> Group:
    """With all rows and columns. If they are too wide, intervals and then names take further lines.

    A grid is divided into tables that fit.
    """
    columns = _columns(table)
    if _width(columns, gap=0) > COLUMNS:
        columns = [["\n".join(Cell.of(cell).lines) for cell in column] for column in columns]
    names = _count_names(table)
    if _width(columns, gap=0) > COLUMNS and table.is_grid and len(columns) > names + 2:
        middle = (names + len(columns)) // 2
        halves = range(middle), [*range(names), *range(middle, len(columns))]
        return Group(*(whole_table(table.with_columns(places)) for places in halves))
    header, *rows = zip(*columns, strict=True)
    drawn = for_terminal(header, rows, table.caption or table.title, left=names, gap=_gap(columns))
    return Group(drawn, *(Text(wrapped(note), style="dim") for note in table.footnotes))


def compact_table(table: Table) -> list[str]:
    """A line for each row. If they are too wide, the gaps shrink, then the names, and then the last columns go."""
    filled = [place for place, cells in enumerate(zip(*table.rows, strict=True)) if set(cells) != {numbers.NONE}]
    if table.is_ranking:
        table = table.with_columns(sorted({0, *filled}))
    columns, names, marks = _columns(table), _count_names(table), [marks for _, marks in table.marked_rows]
    columns[0][1:] = [_marked(row[0], row_marks, table) for row, row_marks in table.marked_rows]
    columns, legend = _narrowed(columns, names)
    header, *rows = zip(*columns, strict=True)
    one_line_each = [[" ".join(printable(cell).splitlines()) for cell in row] for row in rows]
    console = Console(
        file=(text := StringIO()), width=10 * COLUMNS, color_system=None, force_jupyter=False, legacy_windows=False
    )
    console.print(_drawn(header, one_line_each, names, _gap(columns)))
    drawn = [line.rstrip() for line in text.getvalue().splitlines()]
    if table.priority is Priority.ESSENTIAL:  # it cannot lose rows, so it saves the line below its header
        del drawn[-len(rows) - 1]
    caption = table.caption if table.is_ranking else table.caption or table.title
    lines = [*wrapped_lines(marks[0].group or caption), *drawn[: -len(rows)]]
    for line, cells, above, row_marks in zip(drawn[-len(rows) :], table.rows, [marks[0], *marks], marks, strict=False):
        if row_marks.group != above.group:
            lines += wrapped_lines(row_marks.group)
        lines += _with_status(line, Label.of(cells[0]).status)
    return [*lines, *(line for note in (legend, *table.footnotes) for line in wrapped_lines(note))]


def _with_status(line: str, status: str) -> list[str]:
    """Write the status after a row, in place of its missing numbers. In the name, it could be cut."""
    if not status:
        return [line]
    filled, remark = line.rstrip(f" {numbers.NONE}"), " ".join(printable(f"({status})").splitlines())
    if len(filled) + len(remark) < COLUMNS:
        return [f"{filled} {remark}"]
    return [line, *wrapped(remark, "  ").splitlines()]


def _columns(table: Table) -> Columns:
    return [
        [column.short or heading.lower(), *(_shown(row[place], column) for row in table.rows)]
        for place, (heading, column) in enumerate(table.headed_columns)
    ]


def _shown(cell: str, column: TableColumn) -> str:
    if column.keeps_interval or not isinstance(cell, Cell):
        return cell
    return f"≈\u00a0{cell.brief}" if cell.is_estimate else cell.brief


def _count_names(table: Table) -> int:
    """How many columns have names, from the left."""
    return 1 + len(list(takewhile(lambda column: column.has_names, table.columns[1:])))


def _marked(name: str, marks: RowMarks, table: Table) -> str:
    if any(other.is_chosen for other in table.marks):
        return f"{'>' if marks.is_chosen else ' '} {name}"
    return Label.of(name).bare


def _narrowed(given: Columns, names: int) -> tuple[Columns, str]:
    """Return the columns that fit, and the legend of the initials in their names."""
    columns, legend = list(given), ""
    widest, *narrower = sorted(range(names), key=lambda place: -_longest(columns[place]))
    for place in narrower:
        columns[place] = shortened(columns[place], 2 * SHORTEST_NAME)

    def room() -> int:
        return COLUMNS - _width(columns, gap=0) + _longest(columns[widest])

    while room() < min(SHORTEST_NAME, _longest(columns[widest])):
        columns.pop()
    if _longest(map(spaced, columns[widest])) > room():
        columns[widest], legend = with_initials(columns[widest])
    columns[widest] = shortened(columns[widest], room())
    return columns, legend


def _longest(cells: Iterable[str]) -> int:
    return max(len(line) for cell in cells for line in cell.split("\n"))


def _width(columns: Columns, gap: int) -> int:
    return sum(map(_longest, columns)) + (1 + gap) * (len(columns) - 1)


def _gap(columns: Columns) -> int:
    return int(_width(columns, gap=1) <= COLUMNS)
