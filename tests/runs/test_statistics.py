"""Means, differences and tests of equivalence, compared with scipy."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from manyhands.runs.statistics import (
    LEVEL,
    Estimate,
    best_decile,
    difference,
    equivalence,
    estimate,
    spread,
    welch,
    worst_decile,
    worst_decile_by_chance,
)
from manyhands.utils.errors import UserError

SAMPLES = st.lists(st.floats(0, 1), min_size=2, max_size=12).filter(lambda values: max(values) - min(values) > 1e-3)


@pytest.mark.slow
@settings(deadline=None)
@given(values=st.lists(st.integers(-1000, 1000), min_size=2, max_size=20, unique=True))
def test_the_interval_agrees_with_scipy(values: list[int]) -> None:
    result = estimate(values)
    assert result is not None
    assert result.half is not None
    expected = stats.t.ppf(0.975, len(values) - 1) * stats.tstd(values) / math.sqrt(len(values))
    assert (result.mean, result.half) == pytest.approx((sum(values) / len(values), expected), abs=1e-6)


def test_one_value_has_no_interval_and_none_is_skipped() -> None:
    assert estimate([None, 3.0]) == Estimate(3.0, None, 1)
    assert estimate([None]) is None


@pytest.mark.slow
@settings(deadline=None)
@given(values=st.lists(st.tuples(st.integers(-99, 99), st.integers(-99, 99)), min_size=3, max_size=12, unique=True))
def test_differences_agree_with_scipy(values: list[tuple[int, int]]) -> None:
    first, second = ([float(pair[place]) for pair in values] for place in (0, 1))
    if len(set(first)) < 2 or len(set(second)) < 2 or len({a - b for a, b in values}) < 2:
        return
    paired = difference(dict(enumerate(first)), dict(enumerate(second)))
    low, high = stats.ttest_rel(first, second).confidence_interval(0.95)
    assert paired.method == "paired by seed"
    assert paired.value.half == pytest.approx((high - low) / 2)
    assert paired.value.mean == pytest.approx((high + low) / 2, abs=1e-9)
    welch = difference(dict(enumerate(first)), {100 + seed: value for seed, value in enumerate(second)})
    found = stats.ttest_ind(first, second, equal_var=False)
    low, high = found.confidence_interval(0.95)
    assert welch.method == "Welch"
    exact = (high - low) / 2
    assert welch.value.half is not None
    assert exact - 1e-9 <= welch.value.half  # the degrees of freedom are rounded down
    half = stats.t.ppf(0.975, int(found.df)) / stats.t.ppf(0.975, found.df) * exact
    assert welch.value.half == pytest.approx(half)


def test_a_difference_of_one_seed_has_no_interval_and_is_not_settled() -> None:
    one = difference({0: 3.0}, {0: 1.0, 1: 2.0})
    assert (one.value, one.method, one.settled) == (Estimate(1.5, None, 1), "one seed", False)
    same = difference({0: 1.0, 1: 1.0}, {2: 0.5, 3: 0.5})
    assert (same.value, same.settled) == (Estimate(0.5, 0.0, 2), True)


@pytest.mark.slow
@given(first=SAMPLES, second=SAMPLES, margin=st.floats(0.001, 0.5))
def test_both_tests_are_welchs_of_shifted_samples(first: list[float], second: list[float], margin: float) -> None:
    below = stats.ttest_ind([x - margin for x in second], first, equal_var=False, alternative="less")
    above = stats.ttest_ind([x + margin for x in second], first, equal_var=False, alternative="greater")
    result = equivalence(first, second, margin)
    assert result.p == pytest.approx(max(below.pvalue, above.pvalue), rel=1e-6, abs=1e-12)
    assert welch(first, second)[1] == pytest.approx(below.df, rel=1e-8)


@pytest.mark.slow
@given(first=SAMPLES, second=SAMPLES, margin=st.floats(0.001, 0.5))
def test_equivalent_is_an_interval_within_the_margin(first: list[float], second: list[float], margin: float) -> None:
    result = equivalence(first, second, margin)
    ends = stats.ttest_ind(second, first, equal_var=False).confidence_interval(0.9)
    assert (result.low, result.high) == pytest.approx((ends.low, ends.high), rel=1e-6, abs=1e-9)
    if abs(result.p - LEVEL) > 1e-9:
        assert result.equivalent == (-margin < result.low and result.high < margin)


def test_few_seeds_show_nothing_and_many_do() -> None:
    few, many = [0.90, 0.92], [0.90, 0.92] * 10
    assert not equivalence(few, few, 0.01).equivalent
    assert equivalence(many, many, 0.01).equivalent
    assert not equivalence(many, [value - 0.01 for value in many], 0.01).equivalent


def test_samples_without_spread() -> None:
    assert equivalence([0.9, 0.9], [0.9, 0.9], 0.01).equivalent
    assert not equivalence([0.9, 0.9], [0.8, 0.8], 0.01).equivalent


@pytest.mark.parametrize(("first", "margin"), [([0.9], 0.01), ([0.9, 0.8], 0.0), ([0.9, 0.8], math.nan)])
def test_what_cannot_be_tested_is_refused(first: list[float], margin: float) -> None:
    with pytest.raises(UserError):
        equivalence(first, [0.9, 0.8], margin)


@pytest.mark.slow
@given(st.lists(st.floats(0, 1), min_size=1, max_size=60))
def test_deciles_are_means_of_the_worst_and_the_best_tenth(values: list[float]) -> None:
    count = math.ceil(len(values) / 10)
    ordered = np.sort(values)
    assert worst_decile(values) == pytest.approx(ordered[:count].mean())
    assert best_decile(values) == pytest.approx(ordered[-count:].mean())
    assert spread(values) == pytest.approx(np.std(values), abs=1e-12)


def test_a_tenth_is_rounded_up_to_whole_clients() -> None:
    values = [place / 100 for place in range(70)]
    assert worst_decile(values) == pytest.approx(0.03)  # of seven, not eight
    assert worst_decile([*values, 1.0]) == pytest.approx(0.035)
    assert worst_decile([0.5]) == best_decile([0.5]) == 0.5


def test_of_no_clients_nothing_is_known() -> None:
    assert (worst_decile([]), best_decile([]), spread([])) == (None, None, None)


def test_the_worst_tenth_by_chance_is_that_of_binomial_numbers() -> None:
    """With one sample each, the worst tenth of many clients has it wrong; with ten clients it is the worst of them."""
    assert worst_decile_by_chance(0.8, [1] * 1000) == 0
    counts = np.arange(21)
    below = np.array([stats.binom.cdf(count, 20, 0.7) for count in counts])
    least = float(np.sum((1 - below[:-1]) ** 10)) / 20  # E[min] = Σ P(min > k) / n
    assert worst_decile_by_chance(0.7, [20] * 10) == pytest.approx(least, abs=0.005)
    assert worst_decile_by_chance(1.0, [5, 7]) == 1
