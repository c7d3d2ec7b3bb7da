"""Measures by how much eden slows the backward pass during which it codes, so that this time does not count as work.

Coding competes with the pass for the device, the cores and Python's lock, and no clock shows that. So in a few *plain*
steps, it waits until the pass has ended. Such a step has the same result, but hides none of its exchange.
"""

from collections import deque
from collections.abc import Sequence
from math import log, sqrt
from statistics import fmean, median, median_low

from manyhands.clusters.processes.means.mean_check import EARLY_PASSES

FIRST_PLAIN_STEPS = (5, 8, 11, 14, 17)
"""counted from the start of a strategy"""
PLAIN_INTERVAL = 251
"""steps between later ones. It is a prime, because scripts evaluate and save after round numbers of steps"""
KEPT_RATIOS, KEPT_CHANGES = 9, 256
FEWEST_FOR_A_MEAN = 10
CERTAINTY = 2.0
"""The slowdown must be so many times the noise of its measurement."""


def is_plain(step: int) -> bool:
    """Return whether the coding waits in this step of a strategy, counted from 1."""
    return step in FIRST_PLAIN_STEPS or step % PLAIN_INTERVAL == 0


def pace_after_checks(seconds: Sequence[float], steps: int) -> float:
    """Return the seconds that a step will take, given those of the latest ones. ``steps``: since eden has begun.

    Several of the first steps wait for a check, so only their median says something about the training.
    """
    later = steps - EARLY_PASSES[-1]
    return fmean(seconds[-later:]) if later >= FEWEST_FOR_A_MEAN else median_low(seconds)


class PassSlowdown:
    """Compares each plain step with its two neighbours, because the speed of a machine drifts."""

    def __init__(self) -> None:
        self._latest = deque[tuple[float, bool]](maxlen=3)
        self._ratios = deque[float](maxlen=KEPT_RATIOS)
        """of the neighbours' seconds to those of each plain step"""
        self._changes = deque[float](maxlen=KEPT_CHANGES)
        """the relative difference between each two other steps in a row"""

    def note(self, seconds: float, *, was_plain: bool) -> None:
        """Note for how long the next step has computed."""
        if seconds <= 0:
            return
        self._latest.append((seconds, was_plain))
        match list(self._latest):
            case [(before, False), (plain, True), (after, False)]:
                self._ratios.append((before + after) / 2 / plain)
            case [*_, (before, False), (after, False)]:
                self._changes.append(abs(log(after / before)))

    @property
    def factor(self) -> float:
        """The time of a usual step, divided by that of a plain one; 1 if the steps vary too much to tell."""
        if not (self._ratios and self._changes):
            return 1.0
        ratio, noise = median(self._ratios), median(self._changes) / sqrt(len(self._ratios))
        return ratio if log(ratio) > CERTAINTY * noise else 1.0
