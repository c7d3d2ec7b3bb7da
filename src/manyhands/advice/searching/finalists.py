"""Turns the results of a search into the three ways of a comparison, timed as they will run."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from math import log, sqrt
from statistics import fmean, stdev
from typing import get_args

from manyhands.advice.comparison import Alternative, Kind
from manyhands.advice.predict.advise import averages_gradients
from manyhands.advice.searching.search import Candidate, fastest_single
from manyhands.advice.searching.settings import Setting
from manyhands.advice.searching.throughput import ThroughputModel
from manyhands.advice.step import MeasuredStep
from manyhands.advice.timing import TIE, Range

UNSURE_TIE = 1.2
"""how many times as long as the fastest a simpler setting may take, if it has won with some seed"""
SEED_SPREAD = 0.1
"""the standard deviation that is assumed for the logarithm of a run's time. It fades as more seeds tell their own."""
COVERAGE = 1.28
"""standard errors on each side of a range, which then has eight of ten normal values"""


def is_tie(candidate: Candidate, fastest: Candidate) -> bool:
    has_won = any(own <= other for own, other in zip(candidate.final_times, fastest.final_times, strict=False))
    return candidate.behind(fastest) <= (UNSURE_TIE if has_won else TIE)


def ranked(candidates: Sequence[Candidate]) -> list[Candidate]:
    """The finalists that have reached the target with most of their seeds, the fastest first."""
    sure = [one for one in candidates if 2 * sum(outcome.reached for outcome in one.finals) > len(one.finals)]
    longest = max(sure, key=lambda one: len(one.finals), default=None)
    return sorted(sure, key=lambda one: one.behind(longest)) if longest else []


def best_of(candidates: Sequence[Candidate]) -> Candidate | None:
    """Of the finalists that stayed longest, the simplest that ties with the fastest; None if there are none."""
    finalists = ranked(candidates)
    most_seeds = max((len(finalist.finals) for finalist in finalists), default=0)
    last = [finalist for finalist in finalists if len(finalist.finals) == most_seeds]
    tied = [finalist for finalist in last if is_tie(finalist, last[0])]
    return min(tied, key=lambda finalist: finalist.setting.complexity, default=None)


def _times(candidate: Candidate) -> list[float]:
    return [outcome.seconds for outcome in candidate.finals or candidate.best_trials if outcome.reached]


def mean_seconds(candidate: Candidate) -> float | None:
    """The mean seconds to the target of the runs that have reached it: those with fresh seeds, if there are any."""
    times = _times(candidate)
    return fmean(times) if times else None


def chance_of(candidate: Candidate) -> float:
    """How far the logarithm of `mean_seconds` may be from that of all seeds."""
    logs = list(map(log, _times(candidate)))
    spread = stdev(logs) if len(logs) > 1 else 0.0
    return COVERAGE * max(spread, SEED_SPREAD / len(logs)) / sqrt(len(logs))


def kind_of(setting: Setting) -> Kind:
    if setting.is_single:
        return "alone"
    return "exact" if averages_gradients(setting.strategy) else "local"


class Finalists:
    """The candidates of a search with the times of all measurements of a ``step``, or else of the search's device.

    A search runs with one profile from its start. The samples that a setting needs do not depend on that profile.
    """

    def __init__(self, candidates: Sequence[Candidate], throughput: ThroughputModel, step: MeasuredStep | None) -> None:
        self._models: dict[Setting, list[ThroughputModel]] = {}
        """for the likely, the fastest and the slowest step"""
        for candidate in candidates:
            profiles = step.profiles(candidate.setting) if step else throughput.profiles
            self._models[candidate.setting] = list(map(throughput.with_profile, profiles))
        self.candidates = [
            candidate.scaled(
                self._model(candidate.setting).pace(candidate.setting) / throughput.here[candidate.setting]
            )
            for candidate in candidates
        ]

    def _model(self, setting: Setting) -> ThroughputModel:
        return self._models[setting][0]

    @property
    def single(self) -> Candidate | None:
        """The fastest candidate with one worker."""
        return fastest_single(self.candidates)

    def candidate_of(self, alternative: Alternative) -> Candidate:
        return next(candidate for candidate in self.candidates if candidate.setting == alternative.setting)

    @cached_property
    def alternatives(self) -> list[Alternative]:
        """The best of each kind. If none of a kind was a finalist, the best in the tuning stands for it."""
        alternatives = []
        for kind in get_args(Kind):
            group = [candidate for candidate in self.candidates if kind_of(candidate.setting) == kind]
            tuned = [candidate for candidate in group if candidate.has_reached and not candidate.finals]
            if best := best_of(group) or min(tuned, key=lambda candidate: candidate.tuned, default=None):
                alternatives.append(self._alternative(best))
        return alternatives

    def _alternative(self, candidate: Candidate) -> Alternative:
        setting = candidate.setting
        paces = [model.pace(setting) for model in self._models[setting]]
        step = Range(*paces).times(setting.total_batch)
        return Alternative(
            kind=kind_of(setting),
            setting=setting,
            label=setting.label,
            phrase=str(setting),
            step=step,
            steps=fmean(_times(candidate)) / step.value,
            chance=chance_of(candidate),
        )

    def at(self, bandwidth: float) -> list[Alternative]:
        """The alternatives with so many bytes per second. The network adds the same to both ends of a range."""
        changed = []
        for alternative in self.alternatives:
            setting, step = alternative.setting, alternative.step
            more = step.value * (self._model(setting).slowdown(setting, bandwidth) - 1)
            changed.append(replace(alternative, step=Range(*(seconds + more for seconds in step))))
        return changed
