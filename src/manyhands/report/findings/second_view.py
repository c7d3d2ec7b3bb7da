"""The second table of a report, which answers the question that the user has not asked."""

from collections.abc import Sequence

from manyhands.report.document import Table
from manyhands.report.findings.headline import headline
from manyhands.report.findings.notes import about_times_to_target
from manyhands.report.findings.wording import in_one_text
from manyhands.report.results.columns import (
    CLOCK,
    WORKERS,
    RowColumn,
    scores_at_target,
    table_of,
    target_columns,
    training_columns,
)
from manyhands.report.results.ranking import Ranking
from manyhands.report.results.rows import Row, stop_at_target
from manyhands.report.results.target import aim
from manyhands.runs.targets import judged_on

_NAME = RowColumn("Strategy", lambda row: row.series.name.only(lambda part: part.key != "task"))


def second_view(rows: Sequence[Row], by_target: Ranking) -> Table | None:
    """For the rows of one task; None if no run is finished, or if the report has found no target."""
    if not by_target.rows or (target := by_target.rows[0].target) is None:
        return None
    if rows[0].target_leads:
        columns = training_columns(rows)
        return _table("The whole training", _about_the_end(rows), rows, [*columns, *scores_at_target(rows)])
    is_federated = rows[0].is_federated
    verdict = "" if is_federated else in_one_text(headline(by_target))
    rows = by_target.shown
    said = [
        "You gave no target, so the report chose one that at least half of the strategies reached; --target sets "
        "another.",
        verdict,
        *about_times_to_target(rows),
    ]
    title = f"Time to {aim(target, rows[0].series.headline)}"
    return _table(title, said, rows, target_columns(rows, is_federated=is_federated))


def _about_the_end(rows: Sequence[Row]) -> list[str]:
    said = []
    if not rows[0].is_federated:
        said.append("A higher throughput need not reach the target sooner, because a strategy may need more samples.")
    if stop_at_target(rows):
        said.append("A run finishes the epoch or round in which it reaches the target, so some train for longer.")
    evaluations = [evaluation for row in rows for run in row.series.runs for evaluation in run.history]
    if any(evaluation.get("unpaid") for evaluation in evaluations):
        said.append("Before the fifth exchange, only an evaluation right after an exchange can reach the target.")
    if any(judged_on(run) == "validation" for row in rows for run in row.series.runs):
        said.append(
            "The target is measured on validation data. The test set has other samples, and a run stops when it is "
            "lucky on the validation data, so its test result can be worse than the target."
        )
    return said


def _table(title: str, said: Sequence[str], rows: Sequence[Row], columns: Sequence[RowColumn]) -> Table:
    """One list of all rows. A column names the clock if there are several, so each row can show its times."""
    clock = [CLOCK] if len({row.series.clock for row in rows}) > 1 else []
    return table_of(
        rows, [_NAME, WORKERS, *clock, *columns], key="second_view", title=title, words=" ".join(filter(None, said))
    )
