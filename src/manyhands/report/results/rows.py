"""A row for each series, with the quantities that sentences and charts need."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.results.clients import own_names
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.report.results.series import Series, collect_series, conditions, styled
from manyhands.report.results.target import Needed, aim, common_target, data_of, missed, speedups, time_needed
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Estimate, estimate
from manyhands.utils.grouping import group_by


@dataclass(frozen=True, kw_only=True)
class Row:
    """One row of the summary. Each quantity is a mean over the seeds, or None if it is unknown.

    ``target`` is the value of the headline to which the report measures time and bytes; None if there is none.
    """

    series: Series
    target: float | None
    target_leads: bool
    """whether the user gave the target. If not, they fixed the length, and the report leads with the whole training"""
    time: Needed | None
    """seconds to the target; None unless all seeds have reached it"""
    speedups: tuple[float, ...]
    """T₁ / Tₙ of each seed, both to the target; empty unless all are known"""
    score: Estimate | None
    """the headline at the last evaluation"""
    seconds: Estimate | None
    """the training time"""
    epoch_speedup: Estimate | None
    """T₁ / Tₙ for the same number of samples, which reports call the speedup"""
    is_federated: bool = False
    """whether the runs of its task ask a federated question, see `_compares_federated`"""
    other_clock: bool = False
    """whether it is in a table of times on another clock"""

    @property
    def seconds_to_target(self) -> Estimate | None:
        """None also if only an interval is known."""
        return self.time.value if self.time else None

    def estimate(self, key: str) -> Estimate | None:
        """Any of the `QUANTITIES`. The fields keep only those that ranking and headlines read again and again."""
        return BY_KEY[key].estimate(self.series, self.target)

    def needed(self, key: str) -> Needed | None:
        """A quantity on the way to the target, with the evaluations between which it lies."""
        return BY_KEY[key].needed(self.series, self.target)

    @property
    def speedup(self) -> Estimate | None:
        """The speedup to the target."""
        return estimate(self.speedups)

    @property
    def aim(self) -> str:
        """The target in a sentence."""
        return aim(self.target or 0.0, self.series.headline, data_of([self.series]))

    @property
    def merit(self) -> float:
        """The score, so that more is better; negative infinity if it is unknown."""
        if self.score is None:
            return -inf
        return self.score.mean if self.series.headline.higher_is_better else -self.score.mean

    @property
    def score_text(self) -> str:
        """The score in a sentence, without its interval."""
        return numbers.measured(self.series.headline, numbers.mean(self.score))

    @property
    def missed(self) -> str:
        """Why there is no time to the target: ``not reached``."""
        return missed(self.series, self.target)

    @property
    def ends_below_target(self) -> bool:
        """Whether the runs go on after they have reached the target, and end with a worse result than that."""
        if self.target is None or not (self.time and self.score) or stop_at_target([self]):
            return False
        return not self.series.headline.is_reached(self.score.mean, self.target)


ONE_WORKER = "one worker"
"""why a row has no rank among those of several workers"""
FALLS_WORDS = "A run can reach the target and then end with a worse result."


def stop_at_target(rows: Sequence[Row]) -> bool:
    """Whether runs stop because of a target. Each then ends at a moment of its own, so their ends do not compare."""
    return any(row.time and row.series.stops_at_target for row in rows)


def time_text(row: Row) -> str:
    """The time to the target, its interval, or why there is none; without a target, the training time."""
    if row.target is None:
        return numbers.duration(row.seconds)
    return row.time.text(numbers.duration) if row.time else row.missed


def summary_rows(runs: Sequence[RunView], target: float | None = None) -> list[Row]:
    """One row for each series of the runs. Without a ``target``, each task has its `common_target`.

    The target leads if you give it here, or if the runs of the task stop at it.
    """
    series = collect_series(runs)
    rows: dict[Series, Row] = {}
    for of_task in group_by(series, lambda one: one.data_and_model).values():
        chosen = common_target(of_task) if target is None else target
        stops = any(one.stops_at_target for one in of_task)
        leads = target is not None or (stops and chosen is not None)
        is_federated = _compares_federated(of_task)
        for one in of_task:
            rows[one] = Row(
                series=one,
                target=chosen,
                target_leads=leads,
                time=time_needed(one, chosen),
                speedups=tuple(speedups(one, chosen)),
                score=SCORE.estimate(one),
                seconds=BY_KEY["seconds"].estimate(one),
                epoch_speedup=BY_KEY["speedup_per_epoch"].estimate(one),
                is_federated=is_federated,
            )
    return [rows[one] for one in series]


def _compares_federated(series: Sequence[Series]) -> bool:
    """Decide whether the runs of a task ask a federated question. The headline, the unit and the charts follow this.

    They do if all methods have rounds, unless the question is how a single method scales: if it runs with several
    numbers of workers, or races one worker for a number of epochs on parts of one dataset.
    """
    methods = [one for one in series if not one.is_baseline and one.runs[0].history]
    if not methods or not all(one.has_rounds for one in methods):
        return False
    if len({one.strategy for one in methods}) > 1:
        return True
    if len({one.workers for one in methods}) > 1:
        return False
    if len({one.variant for one in methods}) > 1 or not any(one.is_baseline for one in series):
        return True
    first = methods[0].runs[0]
    return bool(first.specification.get("rounds") or first.sites or own_names(first))


def labels_of(rows: Sequence[Row]) -> list[Label]:
    return [row.series.label for row in rows]


def baseline_of(run: RunView, rows: Sequence[Row]) -> RunView | None:
    """The run of one worker with which a run of these rows is compared."""
    pairs = (pair for row in rows for pair in zip(row.series.runs, row.series.baselines, strict=True))
    return next((baseline for own, baseline in pairs if own.folder == run.folder), None)


# ---- conditions: partitions, faults and slow workers


def by_condition(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """The rows of each condition and the baselines, with labels that do not repeat the condition.

    Without several conditions, there is one entry with an empty name, and the rows stay as they are.
    """
    names = conditions([row.series for row in rows])
    if not names:
        return {"": list(rows)}
    groups = {}
    for name in names:
        own = [row for row in rows if row.series.is_baseline or row.series.condition == name]
        series = styled([replace(row.series, label=row.series.subject) for row in own])
        groups[name] = [replace(row, series=one) for row, one in zip(own, series, strict=True)]
    return groups
