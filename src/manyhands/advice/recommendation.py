"""Names the winner of a search, and finds the bandwidths at which it stays the winner."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf
from statistics import fmean

from manyhands.advice.search import Candidate, Search
from manyhands.advice.settings import Setting

TIE, UNSURE_TIE = 1.1, 1.2
"""how many times as long as the fastest a simpler setting may take: always, and if it has won with some seed"""
BANDWIDTHS = (*(digit * 10.0**power / 8 for power in range(6, 11) for digit in (1, 2, 3, 5, 7)), 1e11 / 8)
"""bytes per second, from 1 Mbit/s to 100 Gbit/s"""


def is_tie(candidate: Candidate, fastest: Candidate) -> bool:
    has_won = any(own <= other for own, other in zip(candidate.final_times, fastest.final_times, strict=False))
    return candidate.behind(fastest) <= (UNSURE_TIE if has_won else TIE)


def ranked(candidates: Sequence[Candidate]) -> list[Candidate]:
    """The finalists that have reached the target with most of their seeds, the fastest first."""
    sure = [one for one in candidates if 2 * sum(outcome.reached for outcome in one.finals) > len(one.finals)]
    longest = max(sure, key=lambda one: len(one.finals), default=None)
    return sorted(sure, key=lambda one: one.behind(longest)) if longest else []


def mean_seconds(candidate: Candidate) -> float | None:
    """The mean seconds to the target of the runs that have reached it: those with fresh seeds, if there are any."""
    times = [outcome.seconds for outcome in candidate.finals or candidate.best_trials if outcome.reached]
    return fmean(times) if times else None


@dataclass(frozen=True, kw_only=True)
class Recommendation:
    """The recommendation from a search in which a finalist has reached the target."""

    search: Search
    bandwidth: float
    """of the user's network"""
    slowdown: Callable[[Setting, float], float]
    """see `ThroughputModel.slowdown`"""

    @cached_property
    def fastest(self) -> Candidate:
        return self._to_the_end[0]

    @cached_property
    def winner(self) -> Candidate:
        """The simplest of those that tie with the fastest."""
        tied = [one for one in self._to_the_end if is_tie(one, self.fastest)]
        return min(tied, key=lambda one: one.setting.complexity)

    @property
    def _to_the_end(self) -> list[Candidate]:
        finalists = ranked(self.search.candidates)
        return [one for one in finalists if len(one.finals) == max(len(other.finals) for other in finalists)]

    @cached_property
    def _here(self) -> dict[Setting, float]:
        """The seconds of all synchronous settings on the user's network.

        Those without fresh seeds have their expected time. They count as no faster than the winner, which has beaten
        them or their like. A finalist that has missed the target too often wins on no network.
        """
        search, seconds = self.search, mean_seconds(self.winner) or 0.0
        fresh = {one.setting: inf for one in search.candidates if one.finals}
        fresh |= {one.setting: seconds * one.behind(self.winner) for one in ranked(search.candidates)}
        times = {
            one: max(seconds, search.shortlist.expected(one, search.times | fresh)) for one in search.paces
        } | fresh
        return {one: time for one, time in times.items() if not one.strategy.order_matters}

    @property
    def holds_elsewhere(self) -> bool:
        """What an asynchronous strategy learns depends on the network, so its times elsewhere are unknown."""
        return self.winner.setting in self._here

    def seconds_at(self, setting: Setting, bandwidth: float) -> float:
        return self._here[setting] * self.slowdown(setting, bandwidth)

    def choice_at(self, bandwidth: float) -> Setting:
        """The winner, until another is clearly faster or one worker is as fast."""
        times = {setting: self.seconds_at(setting, bandwidth) for setting in self._here}
        least, winner = min(times.values()), self.winner.setting
        tied = [setting for setting in times if times[setting] <= TIE * least]
        simplest = min(tied, key=lambda one: (one.complexity, times[one]))
        return simplest if simplest.is_single or times[winner] > UNSURE_TIE * least else winner

    def edge(self, *, upwards: bool) -> tuple[float, Setting | None]:
        """The last bandwidth at which the winner is the choice, and the choice beyond; None if it never changes."""
        last = self.bandwidth
        for bandwidth in sorted(BANDWIDTHS, reverse=not upwards):
            if bandwidth > last if upwards else bandwidth < last:
                if (choice := self.choice_at(bandwidth)) != self.winner.setting:
                    return last, choice
                last = bandwidth
        return last, None
