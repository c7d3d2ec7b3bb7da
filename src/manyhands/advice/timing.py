"""How long a way to train takes, and the rule by which ``advise`` and ``plan`` prefer it to a simpler one."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import exp, hypot, inf, log
from typing import NamedTuple

from manyhands.advice.evidence import ExtraSteps, is_worth

TIE = 1.1
"""the least speedup for which a less simple way is recommended"""
CLOSE = 1.02
"""of methods whose times differ by less than this factor, the first one counts as the best"""


class Range(NamedTuple):
    """A value, with the least and the most that it may be."""

    value: float
    low: float
    high: float

    def times(self, factor: float) -> "Range":
        return Range(factor * self.value, factor * self.low, factor * self.high)


@dataclass(frozen=True, kw_only=True, eq=False)
class Timing:
    """The time of a step, and the steps that a way needs."""

    step: Range
    """Seconds of a step. The ends are for fast and slow devices, so the same end of all alternatives goes together."""
    steps: float = 1.0
    """that it takes for the work by which all are compared, without `extra_steps`"""
    chance: float = 0.0
    """if it was trained: the uncertainty of the logarithm of `steps`"""
    extra_steps: ExtraSteps | None = None
    """if it was not trained, and changes what the model learns"""

    @property
    def learning(self) -> Range:
        """The factor of its steps. Extra steps count only where published runs tell them."""
        if self.extra_steps and not self.extra_steps.outside:
            return Range(self.extra_steps.likely, self.extra_steps.low, self.extra_steps.high)
        return Range(1.0, exp(-self.chance), exp(self.chance))

    @property
    def plain_seconds(self) -> float:
        """The time for the work, if it needs no extra steps."""
        return self.step.value * self.steps

    @property
    def seconds(self) -> Range:
        """The time for the work. The errors of the step and of the learning are independent."""
        step, learning = self.step, self.learning
        below = hypot(log(step.value / step.low), log(learning.value / learning.low))
        above = hypot(log(step.high / step.value), log(learning.high / learning.value))
        return Range(1.0, exp(-below), exp(above)).times(self.plain_seconds * learning.value)

    def speedup_over(self, other: "Timing") -> Range:
        """How many times as fast it is. What slows both alike cancels out."""
        if other is self:
            return Range(1.0, 1.0, 1.0)
        logs = [log(theirs / ours) for theirs, ours in zip(other.step, self.step, strict=True)]
        ours, theirs = self.learning, other.learning
        below = hypot(logs[0] - min(logs), log(ours.high / ours.value), log(theirs.value / theirs.low))
        above = hypot(max(logs) - logs[0], log(ours.value / ours.low), log(theirs.high / theirs.value))
        return Range(1.0, exp(-below), exp(above)).times(other.seconds.value / self.seconds.value)

    def beats(self, other: "Timing") -> bool:
        """Whether it is faster beyond the uncertainty."""
        if self.extra_steps and not is_worth(self.plain_seconds, other.seconds.value, self.extra_steps):
            return False
        speedup = self.speedup_over(other)
        return speedup.value >= TIE and speedup.low > 1


def recommended[Method](timings: Mapping[Method, Timing]) -> Method:
    """The simplest way that no other beats. The ways are in the order from the simplest to the least simple."""
    best, *others = timings
    for other in others:
        if timings[other].beats(timings[best]):
            best = other
    return best


def most_promising[Method](timings: Mapping[Method, Timing]) -> Method | None:
    """The first method that is `CLOSE` to the fastest. Here, extra steps count even if they are only a guess."""
    seconds = {
        method: timing.plain_seconds * (timing.extra_steps.likely if timing.extra_steps else 1.0)
        for method, timing in timings.items()
    }
    least = min(seconds.values(), default=inf)
    return next((method for method in seconds if seconds[method] <= CLOSE * least), None)
