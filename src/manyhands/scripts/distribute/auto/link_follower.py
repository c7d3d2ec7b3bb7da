"""Notices that the link has changed since ``auto`` has made its choice."""

from collections.abc import Callable, Sequence
from math import ceil
from statistics import median

from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.strategies.auto import TOLERATED_WAITING

FEWEST_STEPS, FEWEST_SECONDS, MOST_SECONDS = 20, 2.0, 60.0
"""between two meetings"""
MEETING_SHARE, MEASURING_SHARE = 0.01, 0.005
"""of the time, for meetings, and for measurements of the link without a cause"""
SLOWER_STEPS = 1.15
"""the factor that is a cause to measure"""
OTHER_LINK = 1.3
"""the factor by which the time of an exchange must change"""
MEETING_LATENCIES = 10
SHORTEST_STEP = 1e-3
Gathering = Callable[[], Sequence[Sequence[float]]]


class LinkFollower:
    """The ranks compare their steps now and then, and measure the link if these have become slower.

    A faster link need not show in the steps, so they also measure it about once in a minute. All decisions follow from
    what the ranks gather and ``measure`` together. ``step_seconds``: as expected on this ``link``. ``start_gather`` is
    called a step before each meeting, and returns a function that gives the numbers of all ranks.
    """

    def __init__(
        self,
        link: WorkersLink,
        step_seconds: float,
        *,
        start_gather: Callable[[Sequence[float]], Gathering],
        measure: Callable[[], WorkersLink],
        clock: Callable[[], float],
    ) -> None:
        self._link, self._usual_step = link, step_seconds
        self._start_gather, self._measure, self._clock = start_gather, measure, clock
        self._gathering: Gathering = list
        self._steps: list[float] = []
        """the seconds of each since the last meeting"""
        self._step_began = self._measured_at = clock()
        self._meeting_seconds = MEETING_LATENCIES * link.latency
        self._measuring_seconds = 0.0
        self._interval = _steps_between_meetings(step_seconds, self._meeting_seconds)

    @property
    def meets_after_next_step(self) -> bool:
        return len(self._steps) + 1 == self._interval

    def after_step(self) -> WorkersLink | None:
        """Return the link if it has changed."""
        self._steps.append(self._clock() - self._step_began)
        if self.meets_after_next_step:
            self._gathering = self._start_gather(self._report())
        changed = self._meet() if len(self._steps) == self._interval else None
        self._step_began = self._clock()
        return changed

    def _report(self) -> tuple[float, float, bool]:
        is_overdue = self._clock() - self._measured_at > max(MOST_SECONDS, self._measuring_seconds / MEASURING_SHARE)
        return median(self._steps[-FEWEST_STEPS:]), self._meeting_seconds, is_overdue

    def _meet(self) -> WorkersLink | None:
        began = self._clock()
        steps, meetings, are_overdue = zip(*self._gathering(), strict=True)
        self._meeting_seconds = self._clock() - began
        step_seconds = max(steps)
        self._steps = []
        self._interval = _steps_between_meetings(step_seconds, min(meetings))  # the others have waited for that rank
        if step_seconds <= SLOWER_STEPS * self._usual_step and not any(are_overdue):
            return None
        self._usual_step = step_seconds
        link = self._measure()
        self._measured_at = self._clock()
        self._measuring_seconds = self._measured_at - began
        return link if is_other_link(self._link, link, step_seconds) else None


def is_other_link(before: WorkersLink, now: WorkersLink, step_seconds: float) -> bool:
    """Whether the difference could matter for such steps."""
    if before.is_fast and now.is_fast:
        return False
    shorter, longer = sorted([before.exchange_seconds, now.exchange_seconds])
    return longer > max(OTHER_LINK * shorter, TOLERATED_WAITING * step_seconds)


def _steps_between_meetings(step_seconds: float, meeting_seconds: float) -> int:
    seconds = min(max(FEWEST_SECONDS, meeting_seconds / MEETING_SHARE), MOST_SECONDS)
    return max(FEWEST_STEPS, ceil(seconds / max(step_seconds, SHORTEST_STEP)))
