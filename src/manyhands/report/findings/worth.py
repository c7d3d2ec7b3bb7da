"""What further hosts are worth to a script: the time of one worker divided by that of all, at the same test loss."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.document import Table
from manyhands.report.results.series import find_baseline
from manyhands.report.results.status import status_of
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Interval
from manyhands.runs.targets import crossing
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import LOSS

WORTH = "worth"
"""the key of the table"""
SCHEDULE = (
    "If the learning rate decays, the run with the lower final loss could reach the other's sooner with a shorter "
    "schedule."
)


@dataclass(frozen=True, kw_only=True)
class EqualLoss:
    """The seconds that a run and its baseline of one worker need for a loss. Few evaluations give only intervals."""

    loss: float
    """the higher one of their final test losses"""
    alone: Interval
    together: Interval

    @classmethod
    def of(cls, run: RunView, baseline: RunView) -> "EqualLoss | None":
        """None unless both runs have logged a test loss after some training."""
        ours, theirs = _last_evaluation(run), _last_evaluation(baseline)
        if ours is None or theirs is None:
            return None
        loss = max(ours[LOSS.key], theirs[LOSS.key])
        alone, together = _seconds_until(loss, baseline, theirs), _seconds_until(loss, run, ours)
        if not alone.high or not together.high:  # a model had this loss before its first step
            return None
        return cls(loss=loss, alone=alone, together=together)

    @property
    def is_rough(self) -> bool:
        return any(seconds.low < seconds.high for seconds in (self.alone, self.together))

    @property
    def worth(self) -> str:
        """``1.80×``, ``1.20–2.40×``, or a bound. One of the two times is always exact."""
        least = self.alone.low / self.together.high
        if not self.together.low:
            return f"≥\u00a0{numbers.times(least)}"
        return numbers.between(Interval(least, self.alone.high / self.together.low), numbers.times)


def worth_tables(runs: Sequence[RunView]) -> list[Table]:
    """The time, test loss and worth of each run of a script; nothing unless there are several."""
    scripts = [run for run in runs if run.is_script]
    if len(scripts) < 2:
        return []
    rows = []
    sentences: list[str] = []
    comparisons: list[EqualLoss] = []
    for run in scripts:
        worth, last = numbers.NONE, _last_evaluation(run)
        if run.workers > 1 and run.finished and (baseline := find_baseline(run, scripts)):
            if comparison := EqualLoss.of(run, baseline):
                worth = comparison.worth
                comparisons.append(comparison)
            sentences += _sentences(run, baseline, comparison)
        results = [numbers.duration(reading.seconds(run)), _loss(last[LOSS.key] if last else None), worth]
        if not run.finished:
            results = [numbers.NONE] * len(results)
        rows.append([Label(run.name, status=status_of([run])), f"{run.workers:,}", *results])
    if all(run.workers > 1 for run in scripts):
        sentences.append("For a speedup, also run your script with one worker, and add that run to the report.")
    if any(comparison.is_rough for comparison in comparisons):
        sentences.append("For an exact number, evaluate more often in your script.")
    if comparisons:
        sentences.append(SCHEDULE)
    words = " ".join(dict.fromkeys(sentences))
    header = ("Run", "Workers", "Time", "Last test loss", "Speedup at equal loss")
    return [Table(key=WORTH, title="Whether more workers help", words=words, header=header, rows=rows)]


def _sentences(run: RunView, baseline: RunView, comparison: EqualLoss | None) -> Iterator[str]:
    if comparison:
        together = numbers.between(comparison.together, numbers.duration)
        alone = numbers.between(comparison.alone, numbers.duration)
        yield (
            f"For a test loss of {_loss(comparison.loss)}, {run.name} needs {together} with "
            f"{run.workers:,} workers, and {baseline.name} needs {alone} with one."
        )
    else:
        yield (
            "A speedup at equal loss needs a held-out loss that falls: log it as test_loss in both runs. An unchanged "
            "DDP script cannot log, so compare these times and the losses that it prints."
        )
    ours, theirs = _cores(run), _cores(baseline)
    if ours and theirs and ours != theirs:
        yield (
            f"The run '{baseline.name}' could use {numbers.count(theirs, 'core')}, and rank 0 of '{run.name}' could "
            f"use {ours:,}. The times are comparable if you gave both the same OMP_NUM_THREADS."
        )


def _loss(value: float | None) -> str:
    """Write a loss with four decimals, unless these would leave fewer than three significant digits."""
    return numbers.plain(value, decimals=4 if value and 0.01 <= abs(value) < 1000 else None)


def _cores(run: RunView) -> int:
    """Those that rank 0 was allowed to use; 0 if that is not known, or if it has trained on a GPU."""
    if (run.record.get("device") or {}).get("chosen", "cpu") != "cpu":
        return 0
    return int(finite(run.record.get("hardware", {}).get("cores")) or 0)


def _last_evaluation(run: RunView) -> Json | None:
    """The last row with a test loss. A script may take further steps after it."""
    return next((row for row in reversed(run.history) if None not in (row[LOSS.key], row["seconds"])), None)


def _seconds_until(loss: float, run: RunView, last: Json) -> Interval:
    """When a run first had this loss. Its ``last`` evaluation has it at the latest."""
    found = crossing(run, loss, measure=LOSS)
    latest = found.high if found else last["seconds"]
    if last[LOSS.key] == loss:  # an evaluation has measured this very loss
        return Interval(latest, latest)
    if found and found.value is not None:
        return Interval(found.value, found.value)
    return Interval(found.low if found else 0.0, latest)
