"""Chooses the columns for some rows, and makes their table."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.report.document import Priority, Table, TableColumn
from manyhands.report.results.quantities import (
    BY_KEY,
    QUANTITIES,
    RELATIVE_THROUGHPUT,
    SCORE,
    SCORE_AT_TARGET,
    Quantity,
    Question,
)
from manyhands.report.results.rows import Row, stop_at_target
from manyhands.runs.guessing import FOR_RARE_CLASSES
from manyhands.utils.measures import Measure

ANY_METRIC = Measure(name="score")
"""heads the column of tasks with different metrics"""


class RowColumn(NamedTuple):
    """A column of a table whose rows are series."""

    heading: str
    text: Callable[[Row], str]
    column: TableColumn = TableColumn()


STRATEGY = RowColumn("Strategy", lambda row: row.series.variant)
CLOCK = RowColumn("Timing", lambda row: row.series.timing)
NETWORK = RowColumn("Network", lambda row: row.series.network or numbers.NONE)
WORKERS = RowColumn("Workers", lambda row: f"{row.series.workers:,}")
BASELINE_WORDS = "Each speedup compares a row with the one worker that has the same letter."
_BASELINE = RowColumn(
    "Baseline",
    lambda row: row.series.baseline_mark or numbers.NONE,
    TableColumn(short="base-\nline", meaning=BASELINE_WORDS),
)


def baseline_column(rows: Sequence[Row]) -> list[RowColumn]:
    """Return the column that says which baseline each row has; nothing if there is only one."""
    return [_BASELINE] if any(row.series.baseline_mark for row in rows) else []


def table_of(rows: Sequence[Row], columns: Sequence[RowColumn], *, key: str, title: str, words: str = "") -> Table:
    """The table has the meanings of its columns only if it has no other ``words``."""
    return Table(
        key=key,
        title=title,
        words=words,
        header=[column.heading for column in columns],
        columns=[replace(column.column, meaning="") if words else column.column for column in columns],
        rows=[[column.text(row) for column in columns] for row in rows],
    )


def column_of(quantity: Quantity, rows: Sequence[Row], priority: Priority = Priority.SCREEN) -> RowColumn:
    named = quantity.named(*shared_aim(rows))
    column = TableColumn(short=named.short, meaning=named.meaning, priority=priority)
    return RowColumn(named.heading, lambda row: quantity.cell(row.series, row.target), column)


def shared_aim(rows: Sequence[Row]) -> tuple[Measure, float | None]:
    """The metric and the target, as far as all rows have the same."""
    targets, metrics = {row.target for row in rows}, {row.series.headline for row in rows}
    if len(metrics) != 1:
        return ANY_METRIC, None
    return metrics.pop(), targets.pop() if len(targets) == 1 else None


def first_columns(rows: Sequence[Row]) -> list[RowColumn]:
    """Those of the ranking: to the target if the user gave one, and else of the whole training."""
    is_federated = all(row.is_federated for row in rows)
    if not _target_leads(rows):
        return _columns("federated training" if is_federated else "training", rows)
    question: Question = "federated target" if is_federated else "target"
    if stop_at_target(rows):  # they may be judged on other data, so their test result would seem to contradict it
        return _columns(question, rows, lambda quantity: quantity is not SCORE)
    return _columns(question, rows)


def training_columns(rows: Sequence[Row]) -> list[RowColumn]:
    """The columns of the whole training, for a report that leads with a target and so has another speedup."""
    if all(row.is_federated for row in rows):
        return _columns("federated training", rows, lambda quantity: not quantity.needs_target)
    speedup = BY_KEY["speedup_per_epoch"].heading
    columns = _columns("training", rows)
    return [column._replace(heading=RELATIVE_THROUGHPUT) if column.heading == speedup else column for column in columns]


def target_columns(rows: Sequence[Row], *, is_federated: bool = False) -> list[RowColumn]:
    """Only what the rows have needed for their target. The rounds have a table of their own."""
    question: Question = "federated target" if is_federated else "target"
    return _columns(question, rows, lambda quantity: quantity.needs_target and quantity.key != "rounds_to_target")


def scores_at_target(rows: Sequence[Row]) -> list[RowColumn]:
    """The test results at the moment of the target, if the runs stop because of it."""
    return _for_each_metric(SCORE_AT_TARGET, rows, Priority.OVERVIEW) if stop_at_target(rows) else []


def columns_of(rows: Sequence[Row]) -> list[RowColumn]:
    """The columns of a table of all rows, whether they can be compared or not."""
    columns = [RowColumn("Strategy", lambda row: row.series.name), CLOCK, WORKERS, NETWORK, *first_columns(rows)]
    if _target_leads(rows) and stop_at_target(rows):
        columns += [*scores_at_target(rows), *_for_each_metric(SCORE, rows, Priority.OVERVIEW)]
    return columns


def _target_leads(rows: Sequence[Row]) -> bool:
    return shared_aim(rows)[1] is not None and all(row.target_leads for row in rows)


def _columns(
    question: Question, rows: Sequence[Row], keep: Callable[[Quantity], bool] = lambda _: True
) -> list[RowColumn]:
    series, has_target = [row.series for row in rows], shared_aim(rows)[1] is not None
    columns = []
    for quantity in filter(keep, QUANTITIES):
        is_possible = has_target or not quantity.needs_target
        if question in quantity.tables and is_possible and quantity.applies(series):
            columns += _for_each_metric(quantity, rows, quantity.tables[question])
            if quantity.key.startswith("speedup") and _BASELINE not in columns:
                columns += baseline_column(rows)
    return columns


def _for_each_metric(quantity: Quantity, rows: Sequence[Row], priority: Priority) -> list[RowColumn]:
    """Its column, and for a score also those of the metrics for a rare class that the runs have."""
    columns = [column_of(quantity, rows, priority)]
    if quantity in (SCORE, SCORE_AT_TARGET):
        recorded = {metric["name"] for row in rows for metric in row.series.runs[0].record.get("metrics") or ()}
        others = [metric for metric in FOR_RARE_CLASSES if metric.name in recorded - {shared_aim(rows)[0].name}]
        columns += [column_of(replace(quantity, metric=metric), rows, Priority.OVERVIEW) for metric in others]
    return columns
