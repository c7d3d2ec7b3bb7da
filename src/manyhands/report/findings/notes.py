"""What the reader must know to read the first table."""

from collections.abc import Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.findings.last_batch import about_short_batches
from manyhands.report.findings.sites import untested
from manyhands.report.results.quantities import SCORE
from manyhands.report.results.ranking import Ranking
from manyhands.report.results.rows import FALLS_WORDS, Row, time_text
from manyhands.report.results.status import UNFINISHED_WORDS
from manyhands.report.results.target import goal, interpolated, too_far_apart, too_noisy
from manyhands.runs.guessing import BALANCED_ACCURACY
from manyhands.tasks.names import is_table
from manyhands.utils.measures import ACCURACY


def _chosen(row: Row) -> str:
    """What ``auto`` has chosen for a script, and why."""
    run = row.series.runs[0]
    return str(run.facts.get("auto", "")) if "auto" in run.record else ""


def _pace(row: Row, *, named: bool) -> str:
    """How fast the hosts of a script were, and which held the others up."""
    if (pace := row.series.runs[0].pace) is None:
        return ""
    sentences = " ".join(pace.sentences())
    return f"{row.series.label.in_text}: {sentences}" if named else sentences


def _about_rare_class(rows: Sequence[Row]) -> list[str]:
    """Only tables with a rare class have a balanced accuracy beside their accuracy."""
    quantity = replace(SCORE, metric=BALANCED_ACCURACY)
    balanced = [score.mean for row in rows if (score := quantity.estimate(row.series))]
    if not balanced or rows[0].series.headline.key != ACCURACY.key or not is_table(rows[0].series.task):
        return []
    return [
        "A class is rare, so the accuracy says little. The best balanced accuracy is "
        f"{numbers.measured(BALANCED_ACCURACY, max(balanced))}. To rank by that class too, add weights=balanced or "
        "metric=auc to the task."
    ]


def about_times_to_target(rows: Sequence[Row]) -> list[str]:
    """Notes on how exact the times to the target are."""
    series, target = [row.series for row in rows], rows[0].target
    said = [interpolated(series, target), too_far_apart(series, target) or too_noisy(series, target)]
    return list(filter(None, said))


def notes(ranking: Ranking) -> tuple[str, ...]:
    """What the reader must know to read the table."""
    rows = ranking.rows
    one = all(len(row.series.runs) == 1 for row in rows)
    compared = len(rows) > 1 or any((row.speedup or row.epoch_speedup) and row.series.workers > 1 for row in rows)
    said = ["One seed: other seeds may change the numbers and the order."] if one and compared else []
    if any(not row.series.finished and len(row.series.planned) > 1 for row in ranking.shown):
        said.append(UNFINISHED_WORDS)
    said += dict.fromkeys(filter(None, (untested(run) for row in ranking.shown for run in row.series.runs)))
    said += filter(None, [about_short_batches(row.series for row in ranking.shown)])
    if rows and rows[0].target_leads:
        said += about_times_to_target(ranking.shown)
        said += [FALLS_WORDS] if any(row.ends_below_target for row in ranking.shown) else []
    said += _about_rare_class(rows)
    said += dict.fromkeys(filter(None, map(_chosen, ranking.shown)))
    said += filter(None, (_pace(row, named=len(ranking.shown) > 1) for row in ranking.shown))
    if others := [row for row in ranking.unranked if row.other_clock and row.series.has_results]:
        target, measure = others[0].target if others[0].target_leads else None, others[0].series.headline
        times = "; ".join(f"{row.series.name.in_text} {time_text(replace(row, target=target))}" for row in others)
        to = "" if target is None else f" to {goal(target, measure)}"
        said.append(f"{others[0].series.timing.capitalize()} time{to}, not comparable with the table: {times}.")
    return tuple(said)
