"""Whether the final results of two series differ by more than their seeds and the size of the test set explain."""

from math import hypot, isclose, sqrt
from typing import Literal

from manyhands.report.results.series import Series
from manyhands.runs import reading
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import difference
from manyhands.utils.measures import ACCURACY

Verdict = Literal["worse", "better", "alike", "unclear"]
Z_95 = 1.96
"""standard errors in half of a 95 % interval"""
NEGLIGIBLE = 0.01
"""the largest relative difference that counts as none, for a metric whose noise is not known"""


def sampling_noise(series: Series, score: float) -> float | None:
    """Half the 95 % interval of an accuracy p on n test samples: 1.96 · √(p (1 − p) / n). None for other metrics."""
    samples = _test_samples(series.runs[0])
    if series.headline.key != ACCURACY.key or not samples or not 0 <= score <= 1:
        return None
    return Z_95 * sqrt(score * (1 - score) / samples)


def is_level_after(series: Series, other: Series, rounds: float) -> bool:
    """Whether, with one seed, two series have the same accuracy after so many ``rounds``, within the `sampling_noise`.

    Rounding errors alone can then decide which of them crosses a target first.
    """
    if series.has_several_seeds or other.has_several_seeds:
        return False
    key = series.headline.key
    ours, theirs = (
        next((finite(row.get(key)) for row in one.runs[0].history if (row.get("round") or 0) >= rounds), None)
        for one in (series, other)
    )
    return ours is not None and theirs is not None and abs(ours - theirs) <= (sampling_noise(other, theirs) or 0.0)


def _test_samples(run: RunView) -> float | None:
    if run.evaluation:
        return finite(sum(map(sum, run.evaluation["confusion"])))
    return finite((run.record.get("understood", {}).get("samples") or {}).get("test"))


def judge(series: Series, other: Series) -> Verdict:
    """How the final result of a series compares with that of another.

    With several seeds, it is worse or better if the 95 % interval of their difference excludes zero. With one seed, an
    accuracy is if the difference exceeds the `sampling_noise` of both. It is unclear if they differ by more than this
    noise but the seeds do not confirm it, or if nothing is known about the noise.
    """
    headline = series.headline
    ours, theirs = (one.by_seed(lambda run: reading.final(run, headline.key)) for one in (series, other))
    if not (ours and theirs):
        return "unclear"
    gap = difference(ours, theirs)
    direction: Verdict = "better" if (gap.value.mean > 0) == headline.higher_is_better else "worse"
    if gap.settled:
        return direction
    our_mean, their_mean = (sum(scores.values()) / len(scores) for scores in (ours, theirs))
    our_noise, their_noise = sampling_noise(series, our_mean), sampling_noise(other, their_mean)
    if our_noise is None or their_noise is None:
        return "alike" if isclose(our_mean, their_mean, rel_tol=NEGLIGIBLE) else "unclear"
    if abs(gap.value.mean) <= hypot(our_noise, their_noise):
        return "alike"
    return direction if gap.value.half is None else "unclear"
