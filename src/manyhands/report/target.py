"""The value of the headline to which a report measures time and bytes: given, or chosen from what runs reached."""

from collections.abc import Iterable, Sequence

from manyhands.measures import Measure
from manyhands.report import numbers
from manyhands.report.series import Series, conditions, in_text
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView, seconds_to_target

_TARGETS = (0.995, 0.99, 0.98, 0.97, 0.95, *(percent / 100 for percent in range(90, 0, -5)))


def goal(target: float, headline: Measure) -> str:
    """A target in a heading: ``97.5 %``, or ``1.88`` if it is no share."""
    return f"{100 * target:.4g}\u00a0%" if headline.share else f"{target:.4g}"


def aim(target: float, headline: Measure) -> str:
    """A target in a sentence: ``97.5 % accuracy``, or ``a loss of 1.88``."""
    return f"{goal(target, headline)} {headline.name}" if headline.share else f"a {headline.name} of {target:.4g}"


def missed(series: Series, target: float | None) -> str:
    """Why a series has no time to the target; empty if every seed reached it."""
    if not series.finished:
        return next(run.status for run in series.runs if not run.finished)
    if all(row.get(series.headline.key) is None for run in series.runs for row in run.history):
        return "not measured"
    count = 0 if target is None else seeds_at(series, target)
    if count == len(series.runs):
        return ""
    return f"{count} of {len(series.runs)} seeds" if count else "not reached"


def upper_limits(series: Iterable[Series], target: float | None) -> str:
    """A sentence that names the series whose time to the target is only an upper limit; empty if there are none.

    Their first evaluation came after some training and met the target, so there is nothing to interpolate from.
    """

    def at_once(run: RunView) -> bool:
        return target is not None and 0 < (seconds_to_target(run, target) or 0) <= run.history[0]["seconds"]

    early = [in_text(one.label) for one in series if any(map(at_once, one.runs))]
    return f"{numbers.listed(early)} may need less time: the first evaluation already met the target." if early else ""


def seeds_at(series: Series, target: float) -> int:
    """The number of seeds that reached the target."""
    return len(series.by_seed(lambda run: seconds_to_target(run, target)))


def common_target(series: Sequence[Series]) -> float | None:
    """The ``--until`` of all runs, or else the best round value that half of the series reached with every seed.

    At least two must have reached it. With several conditions it is the best that half of the strategies reached under
    each of them, or else half of all series. A value is no target if the untrained model has it, or a model that always
    gives the same answer.
    """
    series = [one for one in series if one.finished]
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

    def enough(group: Sequence[Series], target: float) -> bool:
        times = [one.estimate(lambda run: seconds_to_target(run, target)) for one in group]
        return sum(time is not None and time.mean > 0 for time in times) >= max(least, (len(group) + 1) // 2)

    runs = [run for group in groups for one in group for run in one.runs]
    if not runs:
        return None
    return next((target for target in _round(runs) if all(enough(group, target) for group in groups)), None)


def _round(runs: Sequence[RunView]) -> Iterable[float]:
    """Round values of the headline, the best first: percentages of a share, otherwise numbers with two digits."""
    headline = runs[0].headline
    if headline.share and headline.higher_is_better:
        guessed = max(_guessed(run) for run in runs)
        return (target for target in _TARGETS if target > guessed)
    found = {row.get(headline.key) for run in runs for row in run.history} - {None}
    return sorted({float(f"{value:.2g}") for value in found}, reverse=headline.higher_is_better)


def _guessed(run: RunView) -> float:
    """The test accuracy of a model that always answers with the most frequent class; 0 if the run has no evaluation."""
    samples = [sum(row) for row in run.evaluation["confusion"]] if run.evaluation else []
    return max(samples) / sum(samples) if any(samples) else 0.0
