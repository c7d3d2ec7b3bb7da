"""The ranking as a table. All views show this one."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.cells import Label, LabelPart
from manyhands.report.document import RowMarks, Table
from manyhands.report.findings.answers import Answers
from manyhands.report.results import length
from manyhands.report.results.columns import BASELINE_WORDS, STRATEGY, WORKERS, first_columns, table_of
from manyhands.report.results.computing import COMPUTING
from manyhands.report.results.quantities import OWN_WORDS
from manyhands.report.results.ranking import is_ranked
from manyhands.report.results.rows import FALLS_WORDS, ONE_WORKER, Row
from manyhands.report.results.series import CONDITION_KEYS, Series, has_own_strategy, written_options
from manyhands.report.results.settings import settings
from manyhands.runs.reading import final
from manyhands.trainer.options.specification import with_defaults
from manyhands.utils.grouping import group_by

UNEQUAL_WORDS = "The runs differ in length, so the speedup compares their throughput."


def first_table(answers: Answers, *, with_workers: bool) -> Table:
    """The rows that compete, and below them the others, in groups."""
    grouped = list(_grouped(answers))
    rows = [row for _, _, row in grouped]
    strategy = STRATEGY._replace(text=lambda row: _name(row.series))
    names = [strategy, WORKERS] if with_workers else [strategy]
    title = ", ".join(filter(None, [answers.task, answers.circumstances]))
    counts = Counter(text for row in rows for text in row.series.details)
    usual = {text for text, count in counts.items() if count > len(rows) / 2}
    differ_in_seeds = len({len(row.series.planned) for row in rows}) > 1
    about_baselines = _about_baselines(rows)
    marks = [
        RowMarks(
            key=row.series.label,
            group=group,
            rank=_rank(row, place, answers),
            colour=row.series.colour,
            is_own=has_own_strategy(row.series.runs[0]),
            details=_details(row.series, usual, with_seeds=differ_in_seeds),
            footnote=_footnote(row) or (about_baselines if row.series.baseline_mark else ""),
        )
        for group, place, row in grouped
    ]
    return replace(
        table_of(rows, [*names, *first_columns(rows)], key="ranking", title=title),
        marks=marks,
        caption=", ".join(filter(None, [answers.task, answers.setting])),
        is_ranking=True,
    )


def _how_it_computes(series: Series) -> list[LabelPart]:
    """The options that a baseline with a letter leaves to the footnote, because its name would be too long."""
    has_letter = series.is_baseline and series.baseline_mark
    return [part for part in series.variant.parts if has_letter and part.key in COMPUTING]


def _about_baselines(rows: Sequence[Row]) -> str:
    """Explain the letters of the baselines, and say how each computes if they differ in that."""
    if all(row.is_federated for row in rows):  # they have no speedup
        return ""
    baselines = sorted((row.series for row in rows if _how_it_computes(row.series)), key=lambda one: one.baseline_mark)
    alike = group_by(baselines, lambda series: ", ".join(_how_it_computes(series)))
    ways = [f"{numbers.listed([one.baseline_mark for one in group])}: {how}." for how, group in alike.items()]
    return " ".join([BASELINE_WORDS, *ways])


def _name(series: Series) -> Label:
    """Add a period that is not the default, because the strategy's bare name would stand for another method."""
    run, variant = series.runs[0], series.variant.only(lambda part: part not in _how_it_computes(series))
    period = run.specification["strategy"].get("period")
    default = with_defaults({"strategy": {"name": run.strategy}})["strategy"].get("period", period)
    if period in (None, default) or any(part.key == "strategy.period" for part in variant.parts):
        return variant
    return Label(*variant.parts, written_options(run)["strategy.period"], status=variant.status)


def _grouped(answers: Answers) -> Iterator[tuple[str, int, Row]]:
    """Yield each row after the heading of its group, and its place there. One worker follows the ranking."""
    for reason, rows in [("", answers.rows), *sorted(answers.apart, key=lambda group: group[0] != ONE_WORKER)]:
        for place, row in enumerate(rows):
            yield group_heading(reason, rows), place, row


def group_heading(reason: str, rows: Sequence[Row]) -> str:
    """For rows that stand apart from the ranking for this reason."""
    if not reason:
        return ""
    if is_ranked(rows):
        return f"With {reason}"
    if reason == ONE_WORKER and rows[0].is_federated:
        return "For reference: one worker with the pooled data"
    if reason == ONE_WORKER:
        return f"For comparison: {reason}"
    if rows[0].other_clock:
        return f"Not ranked: {reason}; {rows[0].series.timing} time"
    return f"Not ranked: {reason}"


def _rank(row: Row, place: int, answers: Answers) -> int:
    """The baseline stays longest. A strategy has one rank under all conditions, so that one can compare these."""
    is_baseline = any(row.series.runs[0] is run for first in answers.rivals[:1] for run in first.series.baselines)
    if is_baseline and not row.is_federated:
        return -1
    subjects = [ranked.series.subject for ranked in answers.rows]
    return subjects.index(row.series.subject) if row.series.subject in subjects else place


def _details(series: Series, usual: Collection[str], *, with_seeds: bool) -> list[str]:
    """Its rate and period, and what else sets it apart, unless its name or its group says that."""
    details = [*_how_it_computes(series), *settings(series)]
    details += [option for option in series.details if option not in usual and option.key not in CONDITION_KEYS]
    if len(series.planned) == 1 and not series.finished and (epoch := final(series.runs[0], "epoch")):
        rounds = final(series.runs[0], "round")
        details.append(f"last evaluated in round {rounds:,.0f}" if rounds else f"last evaluated at epoch {epoch:.3g}")
    if with_seeds and series.finished:
        details.append(numbers.count(len(series.runs), "seed"))
    return [text for text in dict.fromkeys(details) if text not in _name(series).parts]


def _footnote(row: Row) -> str:
    if row.series.runs[0].has_own_models:
        return OWN_WORDS
    if row.target_leads:
        return FALLS_WORDS if row.ends_below_target else ""
    if row.epoch_speedup is None or row.is_federated:
        return ""
    alone = replace(row.series, runs=tuple(filter(None, row.series.baselines)))
    return "" if length.are_equally_long([row.series, alone]) else UNEQUAL_WORDS
