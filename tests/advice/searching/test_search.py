"""The search and its verdict, in invented worlds whose fastest setting is known."""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import log2

import pytest

from manyhands.advice.searching.budget import Budget, OutOfTime
from manyhands.advice.searching.finalists import best_of, ranked
from manyhands.advice.searching.search import RATES, Candidate, Search
from manyhands.advice.searching.settings import Setting, usual_strategies
from manyhands.advice.searching.trials import Trial, TrialOutcome
from manyhands.strategies import Single

SINGLE = Setting(Single(), 1, 10)
SETTINGS = [SINGLE, *(Setting(one, workers, 10) for one in usual_strategies(100) for workers in (2, 4, 8))]
MBIT = 1e6 / 8


def usual_need(setting: Setting, seed: int) -> float:
    """Unlike the shortlist's guess, workers are cheap, and DiLoCo is better than local SGD."""
    drift = setting.period / (100 if setting.strategy.name == "diloco" else 15)
    return 10_000 * setting.workers**0.2 * (1 + drift) * (1 + 0.3 * setting.compresses)


@dataclass
class World:
    """Each trial takes a second of the budget. The best learning rate is 4 for one worker, and 8 for several."""

    bandwidth: float
    need: Callable[[Setting, int], float] = usual_need
    trials: list[Trial] = field(default_factory=list)

    def pace(self, setting: Setting, bandwidth: float) -> float:
        sent = 2e5 * (1 - 1 / setting.workers) / (1 + setting.compresses)
        return (1e-3 + sent / bandwidth / setting.period) / setting.total_batch

    def seconds(self, setting: Setting, bandwidth: float) -> float:
        return self.need(setting, 0) * self.pace(setting, bandwidth)

    def train(self, trial: Trial, deadline: float) -> TrialOutcome:
        if len(self.trials) >= deadline:
            raise OutOfTime
        self.trials.append(trial)
        off = log2(trial.lr / (4 if trial.setting.is_single else 8))
        if off > 0:
            return TrialOutcome(error="the training diverged")
        need, pace = self.need(trial.setting, trial.seed) * 1.4**-off, self.pace(trial.setting, self.bandwidth)
        samples = min(need, trial.most_samples, trial.most_seconds / pace)
        scores = [(samples * part / 10, samples * part / 10 / need) for part in range(11)]
        return TrialOutcome(scores=scores, reached=samples == need, seconds=samples * pace, samples=samples)

    def search(self, seconds: float = 500, sample_cost: float = 0.0) -> Search:
        first = Trial(setting=SINGLE, lr=1, seed=100, target=1.0, most_samples=50_000)
        search = Search(
            train=self.train,
            budget=Budget(seconds, lambda: len(self.trials)),
            paces={one: self.pace(one, self.bandwidth) for one in SETTINGS},
            first=first,
            reference=self.train(first, seconds),
            seed=0,
            sample_cost=sample_cost,
        )
        search.run(seconds)
        return search


def winner_of(search: Search) -> Candidate:
    winner = best_of(search.candidates)
    assert winner
    return winner


@pytest.mark.parametrize("megabits", [1, 30, 100, 1000, 100_000])
def test_it_finds_the_fastest_setting_and_its_rate_without_training_all(megabits: int) -> None:
    world = World(megabits * MBIT)
    search = world.search()
    winner, candidates = winner_of(search), search.candidates
    least = min(world.seconds(one, world.bandwidth) for one in SETTINGS)
    assert world.seconds(winner.setting, world.bandwidth) <= 1.1 * least
    assert winner.lr == (4 if winner.setting.is_single else 8)
    assert len(candidates) < len(SETTINGS) / 2
    assert {"one worker", "DDP"} <= {one.setting.label for one in candidates if one.finals}
    assert all(3 <= sum(seed == 100 for _, seed in one.trials) <= RATES for one in candidates)


@pytest.mark.slow
@pytest.mark.parametrize(("gain", "workers"), [(1.07, 1), (1.15, 2)])
def test_a_tie_goes_to_the_simpler_setting(gain: float, workers: int) -> None:
    def need(setting: Setting, seed: int) -> float:
        return 10_000 * setting.workers / (gain if setting.workers == 2 else 1)

    search = World(1e15, need).search()
    assert ranked(search.candidates)[0].setting.workers == 2
    assert winner_of(search).setting.workers == workers


@pytest.mark.slow
def test_luck_in_the_tuning_does_not_win() -> None:
    def need(setting: Setting, seed: int) -> float:
        return 10_000 * setting.workers * (1 if setting.is_single else 0.7 if seed >= 100 else 1.3)

    world = World(1e15, need)
    assert winner_of(world.search()).setting.is_single
    assert {one.seed for one in world.trials if one.final}.isdisjoint(one.seed for one in world.trials if not one.final)


@pytest.mark.parametrize("lucky", [1, 2])
def test_a_finalist_that_was_lucky_in_the_tuning_gets_the_time_to_finish(lucky: int) -> None:
    def need(setting: Setting, seed: int) -> float:
        usual = 10_000 * setting.workers * (0.7 if setting.workers == 2 else 1)
        return usual / 5 if seed >= 100 and setting.workers == lucky else usual

    search = World(1e15, need).search()
    assert search.single
    assert all(outcome.reached for outcome in search.single.finals)
    assert lucky == 1 or winner_of(search).setting.workers == 2


def test_an_unreliable_finalist_is_not_ranked() -> None:
    def need(setting: Setting, seed: int) -> float:
        if setting.is_single:
            return 1e9 if seed == 0 else 10_000
        return 10_000 if seed == 0 or seed >= 100 else 1e9

    search = World(1e15, need).search()
    unreliable = {one.setting for one in search.candidates if one.finals} - {SINGLE}
    assert winner_of(search).setting == SINGLE
    assert unreliable
    assert unreliable.isdisjoint(finalist.setting for finalist in ranked(search.candidates))


@pytest.mark.parametrize("seconds", range(2, 60, 3))
def test_any_budget_is_kept_and_no_winner_is_named_before_all_strategies_had_their_turn(seconds: int) -> None:
    world = World(1000 * MBIT)
    search = world.search(seconds)
    assert len(world.trials) <= seconds
    assert search.hurried
    assert ranked(search.candidates) or seconds < 25
    if ranked(search.candidates):
        assert {one.setting.strategy.name for one in search.candidates} == {one.strategy.name for one in SETTINGS}


def test_a_winner_needs_no_fresh_seed_of_a_ddp_that_has_lost() -> None:
    """The first budget that names a winner ends with the leaders' runs."""
    searches = (World(1 * MBIT).search(seconds) for seconds in range(2, 60))
    first = next(search for search in searches if ranked(search.candidates))
    assert "DDP" not in {one.setting.label for one in first.candidates if one.finals}


def test_fresh_seeds_come_before_a_second_one_for_tuning_if_the_time_is_short() -> None:
    """As in a search that is continued, the first trials have cost far less than the next ones will."""
    ample, short = World(100 * MBIT), World(100 * MBIT)
    ample.search()
    assert short.search(sample_cost=0.01).hurried
    assert 101 in {trial.seed for trial in ample.trials}
    assert {trial.seed for trial in short.trials if not trial.final} == {100}
    assert len({trial.seed for trial in short.trials if trial.final}) >= 5
