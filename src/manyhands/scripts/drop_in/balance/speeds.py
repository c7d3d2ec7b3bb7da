"""Searches for the shares with the shortest step. Every change is a trial."""

from collections.abc import Sequence
from typing import NamedTuple

from manyhands.scripts.drop_in.balance.epoch import Sizes

FIRST_GAIN, FITTED_GAIN, LATER_GAIN = 1.1, 1.01, 1.02
"""by which new shares must promise to shorten the step: from equal parts, right after a trial, and later"""
CLEAR_GAIN = 1.05
"""with which they pass their trial. Half of the promised gain is enough too"""
SMALLEST_FOR_PAIRS = 8
"""the batch size from which even parts cost little"""
SMALLEST_FOR_FIT = 0.1
"""the relative change of a rank's part from which its two times give a slope, and not just noise"""


class Measurement(NamedTuple):
    """The usual times with one division of the batch."""

    sizes: Sizes
    busy_seconds: Sequence[float]
    """of each rank in a step, without its waits"""
    step_seconds: float


class StepCost(NamedTuple):
    """The seconds that a rank computes in a step."""

    fixed: float
    per_sample: float

    def seconds(self, size: int) -> float:
        return self.fixed + self.per_sample * size

    def scaled_to(self, size: int, seconds: float) -> "StepCost":
        """Return the cost of this rank after its speed has changed."""
        scale = seconds / self.seconds(size)
        return StepCost(scale * self.fixed, scale * self.per_sample)


def fastest_sizes(costs: Sequence[StepCost], batch_size: int, least: int) -> Sizes:
    """Return the parts with which the last rank finishes first. ``batch_size``: the script's, for each rank."""
    unit = 2 if batch_size % 2 == 0 and batch_size >= SMALLEST_FOR_PAIRS else 1
    least += least % unit
    sizes = [least] * len(costs)
    for _ in range(len(costs) * (batch_size - least) // unit):
        rank = min(range(len(costs)), key=lambda rank: costs[rank].seconds(sizes[rank] + unit))
        sizes[rank] += unit
    return tuple(sizes)


class ShareSearch:
    """All ranks give it the same measurements, and so get the same answers."""

    def __init__(self, world: int) -> None:
        self._costs = [StepCost(0.0, 1.0)] * world
        self._before_trial: Measurement | None = None
        self._needed_gain = 1.0
        self.has_undone = False
        """whether the last answer has ended a trial that failed"""

    @property
    def is_in_trial(self) -> bool:
        return self._before_trial is not None

    def next_sizes(self, now: Measurement, least: int) -> Sizes:
        """Return the parts for the coming steps. ``least``: the fewest samples for a rank."""
        before, self._before_trial = self._before_trial, None
        if before and sum(before.sizes) != sum(now.sizes):  # the script has changed its batch size
            before = None
        self._costs = [self._fit(rank, before, now) for rank in range(len(now.sizes))]
        self.has_undone = before is not None and _gain(before, now) < self._needed_gain
        if before and self.has_undone:
            return before.sizes
        sizes = self.better_sizes(now, least, FITTED_GAIN if before else LATER_GAIN)
        if sizes != now.sizes:
            self._before_trial, self._needed_gain = now, min(CLEAR_GAIN, (1 + self._promised_gain(now, sizes)) / 2)
        return sizes

    def better_sizes(self, now: Measurement, least: int, gain: float = FIRST_GAIN) -> Sizes:
        """Return the fastest parts by the last fit if they promise this gain, and otherwise the present ones."""
        sizes = fastest_sizes(self._costs, sum(now.sizes) // len(now.sizes), least)
        if min(now.sizes) == max(now.sizes):  # equal hosts keep their batches, in spite of noise
            gain = FIRST_GAIN
        return sizes if self._promised_gain(now, sizes) >= gain else now.sizes

    def _promised_gain(self, now: Measurement, sizes: Sizes) -> float:
        return max(now.busy_seconds) / max(map(StepCost.seconds, self._costs, sizes))

    def _fit(self, rank: int, before: Measurement | None, now: Measurement) -> StepCost:
        size, seconds = now.sizes[rank], now.busy_seconds[rank]
        if not before or abs(size / before.sizes[rank] - 1) < SMALLEST_FOR_FIT:
            return self._costs[rank].scaled_to(size, seconds)
        slope = (seconds - before.busy_seconds[rank]) / (size - before.sizes[rank])
        per_sample = min(max(slope, 0.0), seconds / size)
        return StepCost(seconds - per_sample * size, per_sample)


def _gain(before: Measurement, now: Measurement) -> float:
    """Return the time that the shares save in a step, as a factor of the computing time.

    Both the step and the computing must be shorter, because ``auto`` may have shortened the exchange meanwhile.
    """
    busy_seconds = max(now.busy_seconds)
    saved_seconds = min(before.step_seconds - now.step_seconds, max(before.busy_seconds) - busy_seconds)
    return 1 + saved_seconds / busy_seconds
