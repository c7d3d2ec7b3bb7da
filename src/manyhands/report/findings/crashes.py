"""What crashes of workers cost each strategy: its runs with crashes beside the same runs without."""

from collections.abc import Callable, Sequence
from statistics import fmean
from typing import NamedTuple

from manyhands.nodes.faults import Crash
from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series
from manyhands.runs import reading
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Difference, difference

WORDS = (
    "Each strategy with the crash, minus the same runs without it, seed by seed: the test {} at the last evaluation "
    "while a worker was away, the test {} at the end, and the time of the whole run. The others go on without the "
    "worker. They take less time because they see fewer samples, not because they learn faster. If the worker has a "
    "part of the model or the data, they wait, and then all continue from the last checkpoint."
)


class _Cost(NamedTuple):
    """What crashes cost a strategy; differences are with crashes minus without."""

    series: Series
    away: Difference | None
    """the headline at the last evaluation while somebody was away; None if there was none"""
    score: Difference
    """the headline at the end"""
    seconds: float
    """the time with crashes, divided by that without"""
    missed: float
    """the share of its samples that the strategy has not seen"""


def crash_tables(rows: Sequence[Row]) -> list[Table]:
    """A table for each task, clock and condition under which the same strategies ran with crashes and without.

    The strategy that lost the least at the end is first. With a single seed, that would be chance.
    """
    series = [row.series for row in rows if row.series.finished]
    groups: dict[tuple[str, str, int, str], list[_Cost]] = {}
    for one in series:
        without = next((other for other in series if _is_same(one, other)), None)
        if without and (cost := _cost(one, without)):
            groups.setdefault((one.task, one.clock, one.workers, one.condition), []).append(cost)
    return [_table(*key, costs) for key, costs in groups.items()]


def _is_same(with_crashes: Series, other: Series) -> bool:
    """Whether two series differ only in the crashes of the first."""
    first, second = with_crashes.runs[0], other.runs[0]
    return bool(crashes_of(first)) and not crashes_of(second) and _besides(with_crashes) == _besides(other)


def crashes_of(run: RunView) -> list[str]:
    return [fault for fault in run.specification.get("faults", []) if fault.startswith(f"{Crash.name}:")]


def _besides(series: Series) -> tuple[object, ...]:
    """What tells a series from others, besides its crashes."""
    run = series.runs[0]
    other_faults = {*run.specification.get("faults", [])} - {*crashes_of(run)}
    return series.subject, series.task, series.clock, run.partition_text, run.stragglers, other_faults


def _cost(series: Series, without: Series) -> _Cost | None:
    def mean(one: Series, quantity: Callable[[RunView], float | None]) -> float:
        return fmean(quantity(run) or 0 for run in one.runs)

    key = series.headline.key
    values = [one.by_seed(SCORE.of_run) for one in (series, without)]
    if not all(values):
        return None
    others = {run.seed: run for run in without.runs}
    pairs = {run.seed: _while_away(run, others[run.seed], key) for run in series.runs if run.seed in others}
    known = {seed: pair for seed, pair in pairs.items() if pair}
    seen, seen_without = (mean(one, lambda run: reading.final(run, "samples")) for one in (series, without))
    return _Cost(
        series,
        difference(*({seed: pair[place] for seed, pair in known.items()} for place in (0, 1))) if known else None,
        difference(*values),
        mean(series, BY_KEY["seconds"].of_run) / max(1e-9, mean(without, BY_KEY["seconds"].of_run)),
        1 - seen / max(1.0, seen_without),
    )


def _while_away(run: RunView, other: RunView, key: str) -> tuple[float, float] | None:
    """The headline of both runs at the last evaluation while a worker was away."""
    changes = run.record.get("changes", [])
    ends = [change["seconds"] for change in changes[1:]] + [float("inf")]
    spans = [(change["seconds"], end) for change, end in zip(changes, ends, strict=False) if change["away"]]
    pairs = [
        (row[key], twin[key])
        for row, twin in zip(run.history, other.history, strict=False)
        if any(start < row["seconds"] <= end for start, end in spans) and None not in (row[key], twin[key])
    ]
    return pairs[-1] if pairs else None


def _table(task: str, clock: str, workers: int, condition: str, costs: Sequence[_Cost]) -> Table:
    headline, seeds = costs[0].series.headline, len(costs[0].series.runs)
    sign = 1 if headline.higher_is_better else -1

    def written(gap: Difference | None) -> str:
        if gap is None:
            return numbers.NONE
        return numbers.signed(numbers.points(gap.value, "pp") if headline.share else numbers.plain(gap.value))

    ranked = sorted(costs, key=lambda one: (-sign * one.score.value.mean, one.seconds)) if seeds > 1 else costs
    lines = [
        (
            one.series.variant,
            written(one.away),
            written(one.score),
            numbers.signed(numbers.percent(one.seconds - 1, 0)),
            numbers.percent(one.missed, 0) if one.series.runs[0].record.get("changes") else "ended before",
        )
        for one in ranked
    ]
    chance = " (one seed: small differences are chance)" if seeds == 1 else ""
    return Table(
        key="crashes",
        title=f"What crashes cost: {condition}, {numbers.count(workers, 'worker')}, {task}, "
        f"{numbers.timing(clock)} time{chance}",
        words=WORDS.format(headline.name, headline.name),
        header=("Strategy", f"{headline.name} while away".capitalize(), "At the end", "Time", "Samples missed"),
        rows=lines,
    )
