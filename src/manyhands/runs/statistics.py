"""Means over seeds, their differences and tests of equivalence, with the uncertainty of each."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from manyhands.utils.errors import UserError

LEVEL = 0.05
"""probability of calling two methods equivalent although they differ by the margin"""


@dataclass(frozen=True)
class Estimate:
    """A mean over ``n`` seeds and half the width of its 95 % interval (None for one seed)."""

    mean: float
    half: float | None
    n: int


class TwoSeeds(Estimate):
    """An estimate from two values. Its interval is 12.7 times their distance, so reports show the values instead."""

    @property
    def values(self) -> tuple[float, float]:
        """Both values, the lower first."""
        distance = (self.half or 0.0) / student_t(1)  # from the mean; for two values, that is s / √2
        return self.mean - distance, self.mean + distance


def estimate(values: Iterable[float | None]) -> Estimate | None:
    """Mean ± t₀.₉₇₅(n−1) · s / √n over independent seeds, with s the sample standard deviation (Student 1908).

    Skips values that are None, and returns None if no others are left.
    """
    known = [value for value in values if value is not None]
    if not known:
        return None
    n = len(known)
    half = student_t(n - 1) * stdev(known) / math.sqrt(n) if n > 1 else None
    kind = TwoSeeds if n == 2 else Estimate
    return kind(fmean(known), half, n)


@dataclass(frozen=True)
class Interval:
    """Two numbers between which something lies."""

    low: float
    high: float


def differs_from_one(ratios: Sequence[float]) -> bool:
    """Whether the 95 % interval of positive ratios excludes 1. It is that of their logarithms, so that 2 and ½ are
    equally far from 1."""
    found = estimate(map(math.log, ratios))
    return found is not None and found.half is not None and abs(found.mean) > found.half


@dataclass(frozen=True)
class Difference:
    """The difference of two means. Its ``n`` is the smaller number of seeds; ``method`` says how the interval is
    computed."""

    value: Estimate
    method: str

    @property
    def settled(self) -> bool:
        """Whether the interval is known and does not contain zero."""
        return self.value.half is not None and abs(self.value.mean) > self.value.half


def difference(first: Mapping[int, float], second: Mapping[int, float]) -> Difference:
    """The mean of ``first`` minus the mean of ``second``. Both map seeds to values and have at least one.

    If both have the same seeds, the interval is that of the differences per seed: the effects of a seed (initial
    weights, order, partition) cancel out. Otherwise it is Welch's interval: t₀.₉₇₅(ν) times the standard error of
    `welch`, with the degrees of freedom ν rounded down.
    """
    n = min(len(first), len(second))
    if first.keys() == second.keys() and n > 1:
        paired = estimate([first[seed] - second[seed] for seed in first])
        assert paired is not None
        return Difference(paired, "paired by seed")
    mean = fmean(first.values()) - fmean(second.values())
    if n < 2:
        return Difference(Estimate(mean, None, n), "one seed")
    error, freedom = welch(list(first.values()), list(second.values()))
    half = student_t(max(1, int(freedom))) * error if error else 0.0
    return Difference(Estimate(mean, half, n), "Welch")


def welch(first: Sequence[float], second: Sequence[float]) -> tuple[float, float]:
    """The standard error √(s₁² / n₁ + s₂² / n₂) of the difference of two means, and its degrees of freedom.

    See Welch (1947, https://doi.org/10.1093/biomet/34.1-2.28). Needs two values or more in each sample. If all values
    of each sample are equal, the error is 0 and the degrees of freedom are infinite.
    """
    errors = [stdev(values) / math.sqrt(len(values)) for values in (first, second)]
    if (total := math.hypot(*errors)) == 0:
        return 0.0, math.inf
    # Only shares of the total are squared, because the squares of tiny or huge scores would leave the range of floats.
    below = sum((error / total) ** 4 / (len(own) - 1) for error, own in zip(errors, (first, second), strict=True))
    return total, round(1 / below, 9)


@dataclass(frozen=True, kw_only=True)
class Equivalence:
    """The result of two one-sided tests (TOST) on two samples."""

    difference: float
    """mean of the second sample minus mean of the first"""
    low: float
    """lower end of the 90 % interval of the difference (1 - 2 · `LEVEL`)"""
    high: float
    p: float
    """the larger p-value of the two tests"""

    @property
    def equivalent(self) -> bool:
        """Whether the means differ by less than the margin. This is so if ``low`` and ``high`` lie within it."""
        return self.p < LEVEL


def equivalence(first: Sequence[float], second: Sequence[float], margin: float) -> Equivalence:
    """Test whether the means of two samples differ by less than ``margin``, in the unit of the samples.

    A difference that is not significant does not prove that two methods are equally good. These two one-sided tests
    can: they reject the hypothesis that the means differ by the margin or more (Schuirmann 1987,
    https://doi.org/10.1007/BF01068419). t = (d ± margin) / e, with d the difference of the means, and e and the degrees
    of freedom from `welch`.

    Raises UserError for fewer than two values in a sample, or a margin that is not positive.
    """
    if min(len(first), len(second)) < 2:
        raise UserError("a test of equivalence needs at least two seeds for each strategy, e.g. --seed 0 1 2")
    if not 0 < margin < math.inf:
        raise UserError(f"the margin of a test of equivalence must be positive, not {margin}")
    mean = fmean(second) - fmean(first)
    error, freedom = welch(first, second)
    if error == 0:  # all seeds gave the same result
        return Equivalence(difference=mean, low=mean, high=mean, p=0.0 if abs(mean) < margin else 1.0)
    from scipy.special import stdtr

    half = student_t(freedom, 1 - 2 * LEVEL) * error
    p = max(float(stdtr(freedom, (side * mean - margin) / error)) for side in (1, -1))
    return Equivalence(difference=mean, low=mean - half, high=mean + half, p=p)


def student_t(freedom: float, confidence: float = 0.95) -> float:
    """The t with P(|T| ≤ t) = ``confidence`` for Student's t distribution with ``freedom`` degrees of freedom."""
    from scipy.special import stdtrit  # takes a tenth of a second, which most commands can save

    return float(stdtrit(freedom, (1 + confidence) / 2))


def worst_decile(accuracies: Sequence[float]) -> float | None:
    """The mean over the least accurate tenth of the clients, rounded up to whole clients; None without clients.

    A measure of fairness (Li et al. 2020, Fair Resource Allocation in Federated Learning,
    https://arxiv.org/abs/1905.10497), like `best_decile` and `spread`.
    """
    return _mean_of_first_tenth(sorted(accuracies))


def worst_decile_by_chance(accuracy: float, samples: Sequence[int]) -> float:
    """The `worst_decile` to expect if a model is equally accurate for all clients, 0 to 1.

    Each client then has a binomial number of correct answers, given its number of test ``samples``. This is the mean
    over some thousand draws, always the same.
    """
    import numpy as np

    draws, tenth = max(10, 100_000 // len(samples)), -(-len(samples) // 10)
    shares = np.random.default_rng(0).binomial(samples, accuracy, (draws, len(samples))) / np.array(samples)
    return float(np.partition(shares, tenth - 1, axis=1)[:, :tenth].mean())


def best_decile(accuracies: Sequence[float]) -> float | None:
    """The mean over the most accurate tenth of the clients, rounded up to whole clients; None without clients."""
    return _mean_of_first_tenth(sorted(accuracies, reverse=True))


def _mean_of_first_tenth(ordered: Sequence[float]) -> float | None:
    tenth = ordered[: -(-len(ordered) // 10)]
    return math.fsum(tenth) / len(tenth) if tenth else None


def spread(accuracies: Sequence[float]) -> float | None:
    """The standard deviation √(Σ (aᵢ − ā)² / n) over all clients; None without clients."""
    if not accuracies:
        return None
    mean = math.fsum(accuracies) / len(accuracies)
    return math.sqrt(math.fsum((value - mean) ** 2 for value in accuracies) / len(accuracies))
