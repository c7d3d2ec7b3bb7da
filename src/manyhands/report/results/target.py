"""The value of the headline to which a report measures time and bytes: given, or chosen from what runs reached."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.results.noise import sampling_noise
from manyhands.report.results.series import Series, conditions
from manyhands.report.results.status import outcomes
from manyhands.runs.files import finite
from manyhands.runs.guessing import BALANCED_ACCURACY
from manyhands.runs.reading import RunView, final, guessed
from manyhands.runs.statistics import Estimate, Interval, TwoSeeds, estimate
from manyhands.runs.targets import Crossing, crossing, judged_key, judged_on, may_have_touched, seconds_to_target
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import Measure

_TARGETS = (0.995, 0.99, 0.98, 0.97, 0.95, *(percent / 100 for percent in range(90, 0, -5)))
NOT_REACHED = "not reached"
FEW = 3
"""series that a sentence names"""
NEAR = 0.1
"""how far a number may be from the evaluations before and after it until they are shown too, as a share"""
NARROW = 0.02
"""by how much a series may miss a target and still be named: of a share, or else relative to the target"""


def goal(target: float, headline: Measure) -> str:
    """A target in a heading: ``97.5 %``, or ``1.88`` if it is no share."""
    return f"{100 * target:.4g}\u00a0%" if headline.share else numbers.general(target)


def aim(target: float, headline: Measure, data: str = "test") -> str:
    """A target in a sentence: ``97.5 % accuracy``, or ``a loss of 1.88``. Validation ``data`` are named."""
    name = headline.name if data == "test" else f"{data} {headline.name}"
    if headline.share:
        return f"{goal(target, headline)} {name}"
    article = "an" if re.match(r"[aeiou]|[AEFHILMNORSX][A-Z\d]", name) else "a"  # an error, an RMSE
    return f"{article} {name} of {goal(target, headline)}"


def data_of(series: Iterable[Series]) -> str:
    """On which data these reach their target: ``test``, ``validation``, or ``test or validation``."""
    return " or ".join(sorted({judged_on(run) for one in series for run in one.runs})) or "test"


@dataclass(frozen=True)
class Needed:
    """The time, bytes or rounds that a series needed for a target, which all its seeds have reached."""

    between: Interval
    """the means at the evaluations before and after"""
    value: Estimate | None
    """None if these are too far apart for one of the seeds"""

    @classmethod
    def of(cls, series: Series, find: Callable[[RunView], Crossing | None]) -> "Needed | None":
        """None unless all runs have finished and reached the target."""
        found = [one for one in map(find, series.runs) if one is not None]
        if len(found) < len(series.runs) or not series.has_results:
            return None
        values = [one.value for one in found]
        between = Interval(fmean(one.low for one in found), fmean(one.high for one in found))
        return cls(between, None if None in values else estimate(values))

    @property
    def at_most(self) -> float:
        """The mean, or else the end of the interval: for sorting."""
        return self.value.mean if self.value else self.between.high

    @property
    def is_rough(self) -> bool:
        """Whether the value is interpolated between evaluations that are not `NEAR`, nor within its 95 % interval."""
        if self.value is None:
            return False
        mean = self.value.mean
        return max(mean - self.between.low, self.between.high - mean) > max(NEAR * mean, self.value.half or 0.0)

    def text(self, write: Callable[[numbers.Number], str]) -> Cell:
        """For a table: ``1.20 ± 0.10 s``, ``117 s (97.0–146)`` if it `is_rough`, or only the interval."""
        if self.value is None:
            return Cell(numbers.between(self.between, write), self.between)
        if not self.is_rough:
            return Cell.of(write(self.value))
        shown = self.value.mean if isinstance(self.value, TwoSeeds) else self.value  # the evaluations differ far more
        cell = Cell.of(write(shown))
        return cell.with_remark(numbers.between(self.between, write, cell.unit), is_estimate=True)


def time_needed(series: Series, target: float | None) -> Needed | None:
    """The seconds to the target."""
    return None if target is None else Needed.of(series, lambda run: crossing(run, target))


def needed_as_json(name: str, needed: Needed | None) -> Json:
    """``name`` as {"mean", "half", "n"}, null if it is not known; ``name_between`` as {"low", "high"}, null if the
    target was not reached."""
    value = needed and needed.value
    return {name: value and asdict(value), f"{name}_between": needed and asdict(needed.between)}


def speedup(run: RunView, baseline: RunView | None, target: float | None) -> float | None:
    """The time of one worker to the target, divided by that of the run."""
    if target is None or baseline is None or not run.finished or judged_on(run) != judged_on(baseline):
        return None
    single, many = seconds_to_target(baseline, target), seconds_to_target(run, target)
    return single / many if single and many else None


def speedups(series: Series, target: float | None) -> list[float]:
    """The `speedup` of each seed; empty unless all are known."""
    values = [speedup(run, baseline, target) for run, baseline in zip(series.runs, series.baselines, strict=True)]
    return list(filter(None, values)) if all(values) else []


def missed(series: Series, target: float | None) -> str:
    """Why a series has no time to the target; empty if every seed reached it."""
    if not series.has_results:
        return next(iter(outcomes(series.runs)))
    if all(row.get(series.headline.key) is None for run in series.runs for row in run.history):
        return "not measured"
    count = 0 if target is None else seeds_at(series, target)
    if count == len(series.runs):
        return ""
    if count:
        return f"{count} of {len(series.runs)} seeds"
    return "not at an exchange" if all(run.history[-1].get("unpaid") for run in series.runs) else NOT_REACHED


def last_judged(series: Series) -> float | None:
    """The mean of the final headline, on the data on which the runs reach a target."""
    return numbers.mean(series.estimate(lambda run: final(run, judged_key(run))))


def misses_narrowly(series: Series, target: float | None) -> bool:
    """Whether a finished series has no time to the target, but ends `NARROW` or the test set's noise from it."""
    score = last_judged(series)
    if target is None or score is None or not series.finished or time_needed(series, target):
        return False
    headline = series.headline
    room = NARROW if headline.share else NARROW * abs(target)
    room = max(room, sampling_noise(series, score) or 0.0)
    return headline.is_reached(score, target - room if headline.higher_is_better else target + room)


def too_far_apart(series: Sequence[Series], target: float | None) -> str:
    """A sentence that names the series whose time to the target is only an interval; empty if there are none."""
    names = [one.label.in_text for one in series if (time := time_needed(one, target)) and time.value is None]
    if not names:
        return ""
    return (
        f"The evaluations of {names_or_count(names, 'rows')} are too far apart for more than an interval, which gives "
        f"no speedup. Choose a harder target, or {_evaluate_more_often(series)}."
    )


def interpolated(series: Sequence[Series], target: float | None) -> str:
    """A sentence that explains the brackets after rough times; empty if there are none."""
    if not any((time := time_needed(one, target)) and time.is_rough for one in series):
        return ""
    return (
        "A time with brackets is estimated: it lies between these two evaluations. "
        f"For exact times, {_evaluate_more_often(series)}."
    )


def too_noisy(series: Sequence[Series], target: float | None) -> str:
    """A sentence that names the series that may have touched the target much sooner; empty if there are none."""
    names = [
        one.label.in_text
        for one in series
        if target is not None and time_needed(one, target) and any(may_have_touched(run, target) for run in one.runs)
    ]
    if not names:
        return ""
    how = "An evaluation after each step" if _are_scripts(series) else "--evaluate-every 1step"
    return (
        f"Results vary near the target, so {names_or_count(names, 'rows')} may have reached it sooner, between two "
        f"evaluations. {how} gives exact times."
    )


def _evaluate_more_often(series: Sequence[Series]) -> str:
    return "evaluate more often in your script" if _are_scripts(series) else "evaluate more often with --evaluate-every"


def _are_scripts(series: Sequence[Series]) -> bool:
    return all(one.runs[0].is_script for one in series)


def names_or_count(names: Sequence[str], kind: str = "strategies") -> str:
    return numbers.listed(names) if len(names) <= FEW else f"{len(names)} {kind}"


def seeds_at(series: Series, target: float) -> int:
    """The number of seeds that reached the target."""
    return sum(crossing(run, target) is not None for run in series.runs)


def common_target(series: Sequence[Series]) -> float | None:
    """The ``--until`` of all runs, or else the best round value that half of the series reached with every seed.

    At least two must have reached it. With several conditions it is the best that half of the strategies reached under
    each of them, or else half of all series. A value is no target if the untrained model has it, or a model that always
    gives the same answer. It is chosen on the data on which the runs are `judged_on`. Clients' own models have an
    easier task, so they count only if no series with several workers has one model for all.
    """
    series = [one for one in series if one.has_results]
    shared = [one for one in series if not one.runs[0].has_own_models]
    if any(one.workers > 1 for one in shared):
        series = shared
    ends = {finite(run.specification.get("until")) for one in series for run in one.runs}
    if len(ends) == 1 and (end := ends.pop()) is not None:
        return end
    names = conditions(series)
    rivals = [one for one in series if not one.is_baseline]
    groups = [[one for one in rivals if one.condition == name] for name in names]
    if names and all(groups) and (target := _best(groups, least=1)) is not None:
        return target
    return _best([series], least=2)


def _best(groups: Sequence[Sequence[Series]], least: int) -> float | None:
    """The best round value that half of each group reached, and at least ``least`` of them."""
    runs = [run for group in groups for one in group for run in one.runs]
    if not runs:
        return None

    def enough(group: Sequence[Series], target: float) -> bool:
        times = [time_needed(one, target) for one in group]
        return sum(time is not None and time.at_most > 0 for time in times) >= max(least, (len(group) + 1) // 2)

    return next((target for target in _round(runs) if all(enough(group, target) for group in groups)), None)


def _round(runs: Sequence[RunView]) -> Iterable[float]:
    """Round values of the headline, the best first: percentages of a share, otherwise numbers with two digits."""
    headline = runs[0].headline
    if headline.share and headline.higher_is_better:
        chance = 0.5 if headline == BALANCED_ACCURACY else max(map(guessed, runs))
        return (target for target in _TARGETS if target > chance)
    found = {row.get(judged_key(run)) for run in runs for row in run.history} - {None}
    return sorted({float(f"{value:.2g}") for value in found}, reverse=headline.higher_is_better)
