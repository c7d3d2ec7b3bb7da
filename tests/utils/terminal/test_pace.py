"""A forecast is within a factor of two, or is not made."""

from bisect import bisect_right
from itertools import accumulate

import pytest

from manyhands.trainer.results.early import GROWTH, _geometric
from manyhands.utils.terminal.pace import Pace

STEPS, STEP_SECONDS = 20_000, 0.02


def timeline(first_steps, evaluation, growth):
    """The second at which each step and each early evaluation ends, with the steps that are done then."""
    marked, events = set(_geometric(0, growth, per_epoch=STEPS // 10, last=STEPS)), []
    for step in range(1, STEPS + 1):
        events.append((first_steps[step - 1] if step <= len(first_steps) else STEP_SECONDS, step - 1, False))
        if step in marked:
            events.append((evaluation, step, True))
    return list(accumulate(seconds for seconds, _, _ in events)), events


@pytest.mark.parametrize("pause", [0.25, 2.0])
@pytest.mark.parametrize(
    ("first_steps", "evaluation", "growth"),
    [
        ([], 0, GROWTH),
        ([60], 0, GROWTH),  # compiling
        ([15, 0.02, 15], 0.3, GROWTH),
        ([], 3, GROWTH),  # the first 13 steps are all evaluated, so their speed is steady
        ([10], 10, 2.0),
        ([2 / step for step in range(1, 100)], 1, GROWTH),
    ],
)
def test_a_slow_start_does_not_mislead(first_steps, evaluation, growth, pause):
    (ends, events), pace, errors = timeline(first_steps, evaluation, growth), Pace(), {}
    for now in (pause * look for look in range(int(0.9 * ends[-1] / pause))):
        _, done, is_evaluating = events[bisect_right(ends, now)]
        pace.see(done, now, is_held_up=is_evaluating)
        if rate := pace.steady_rate(STEPS):
            errors[done] = (STEPS - done) / rate / (ends[-1] - now)
    assert 0.5 <= min(errors.values()) <= max(errors.values()) <= 2
    assert min(errors) < 0.15 * STEPS


def test_work_that_mostly_evaluates_gets_its_forecast_after_a_tenth():
    pace, rates = Pace(), []
    for rounds in range(12):
        pace.see(rounds, 4.0 * rounds, is_held_up=True)
        rates.append(pace.steady_rate(100))
    assert rates == [None] * 10 + [0.25] * 2
