"""How a report says that runs have not finished: after a name, in the headline, and in tables that lack their rows."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.document import Figure, RowMarks, Table
from manyhands.runs.reading import DAMAGED, NOT_BEGUN, RunView
from manyhands.utils.grouping import group_by

UNFINISHED = "not finished"
"""why a row has no rank"""
UNFINISHED_WORDS = (
    "A method that has not finished with all its seeds is not ranked. It has no results if a seed diverged or failed, "
    "and otherwise those of its finished seeds."
)
MOST_NAMED = 6
"""series with the same status in a sentence"""
_WORST_FIRST = ("diverged", "failed", "stopped", DAMAGED, "running", NOT_BEGUN)
_VERBS = {"stopped": ("was", "were"), DAMAGED: ("is", "are"), "running": ("is", "are"), NOT_BEGUN: ("has", "have")}


def outcomes(runs: Iterable[RunView]) -> dict[str, int]:
    """Count the unfinished runs by their outcome, the worst first."""
    counts = Counter(run.outcome for run in runs if not run.finished)
    return {outcome: counts[outcome] for outcome in sorted(counts, key=_severity)}


def _severity(status: str) -> int:
    return next((place for place, outcome in enumerate(_WORST_FIRST) if status.startswith(outcome)), len(_WORST_FIRST))


def status_of(seeds: Sequence[RunView]) -> str:
    """Return ``diverged with 2 of 3 seeds``, or ``diverged`` for a single run; nothing if all have finished."""
    counts = outcomes(seeds)
    if not counts or len(seeds) == 1:
        return "".join(counts)
    parts = [f"{outcome} with {count:,}" for outcome, count in counts.items()]
    return f"{numbers.listed(parts)} of {len(seeds):,} seeds"


def about_unfinished(labels: Iterable[Label]) -> str:
    """Write a sentence on the labels that have a status: ``gossip diverged with 2 of 3 seeds; single was stopped.``"""
    by_status = group_by(labels, lambda label: label.status)
    clauses = [_clause(by_status[status], status) for status in sorted(by_status, key=_severity) if status]
    return f"{'; '.join(clauses)}." if clauses else ""


def _clause(labels: Sequence[Label], status: str) -> str:
    names = [label.bare.in_text for label in labels]
    if len(names) > MOST_NAMED:
        names = [*names[: MOST_NAMED - 1], f"{len(names) - MOST_NAMED + 1:,} more"]
    verbs = [forms[len(names) > 1] for outcome, forms in _VERBS.items() if status.startswith(outcome)]
    return " ".join([numbers.listed(names), *verbs, status])


def with_empty_rows(table: Table, labels: Iterable[Label]) -> Table:
    """Add a row without numbers for each of the labels that has a status, and is not in the table."""
    if not (absent := _absent(labels, table.rows)):
        return table
    marks = [marks for _, marks in table.marked_rows]
    marks += [RowMarks(key=label, group=f"Not compared: {UNFINISHED}") for label in absent]
    return replace(table, rows=[*table.rows, *_empty_rows(absent, table.header)], marks=marks)


def naming_absent(figures: Iterable[Figure], labels: Sequence[Label]) -> list[Figure]:
    """Name the labels that have a status in each figure that compares series without them."""
    named = []
    for figure in figures:
        chart = figure.chart
        if chart.header[:1] in (("Series",), ("Strategy",)) and (absent := _absent(labels, chart.rows)):
            remark = f"Not shown: {numbers.listed([label.in_text for label in absent])}."
            figure = replace(
                figure,
                caption=f"{figure.caption} {remark}".strip(),
                remarks=[*(figure.remarks or [figure.caption]), remark],
                chart=replace(chart, rows=[*chart.rows, *_empty_rows(absent, chart.header)]),
            )
        named.append(figure)
    return named


def _absent(labels: Iterable[Label], rows: Sequence[Sequence[str]]) -> list[Label]:
    present = {row[0] for row in rows}
    return [label for label in labels if label.status and label not in present]


def _empty_rows(labels: Iterable[Label], header: Sequence[str]) -> list[list[str]]:
    return [[label, *[numbers.NONE] * (len(header) - 1)] for label in labels]
