"""Tunes the shortlist with one seed, drops the losers, and compares the finalists with fresh seeds."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from math import ceil, inf, isfinite, sqrt
from statistics import fmean

from manyhands.advice.searching.budget import Budget, OutOfTime
from manyhands.advice.searching.settings import Setting
from manyhands.advice.searching.shortlist import Shortlist
from manyhands.advice.searching.trials import Trial, TrialOutcome
from manyhands.report.numbers import count, duration

RATES = 5
"""learning rates that each setting may try with a seed"""
EVALUATIONS = 10
"""that a run should have before the target"""
LOST = 1.4
"""how many times as long as the fastest a setting may take before it is dropped"""
PATIENCE = 3.0
"""how many times as long as in its tuning a finalist may always take"""
FINALISTS = 3
"""besides one worker and DDP"""
FEWEST_SEEDS, ENOUGH_SEEDS, MOST_SEEDS = 2, 5, 10
"""before a finalist is dropped; if only one is left; if several are"""
RUNS_AFTER_CHECK = 6
"""of each leader, for which there must be time if it is tuned with a second seed: three rates, and three fresh seeds"""
SEARCH, CHECK, TUNING = 0.55, 0.4, 0.75
"""shares of the time: until which a new setting may enter, until which the check may begin, and by which both end"""

Train = Callable[[Trial, float], TrialOutcome]
"""see `Trials.run`"""


@dataclass(eq=False)
class Candidate:
    """A setting in the search."""

    setting: Setting
    lr: float
    """the best so far"""
    trials: dict[tuple[float, int], TrialOutcome] = field(default_factory=dict)
    """by learning rate and seed"""
    tuned: float = inf
    """seconds to the target with the best rate; an estimate if it was stopped before"""
    finals: list[TrialOutcome] = field(default_factory=list)
    """with fresh seeds, the same for all"""
    allowed: float = inf
    """seconds for each of these"""

    @property
    def best_trials(self) -> list[TrialOutcome]:
        return [outcome for (lr, _), outcome in self.trials.items() if lr == self.lr]

    @property
    def has_reached(self) -> bool:
        return any(outcome.reached for outcome in self.best_trials)

    @property
    def final_times(self) -> list[float]:
        """The seconds of the final runs, for the ranking. A miss counts as twice the time that it was allowed."""
        return [outcome.seconds if outcome.reached else 2 * self.allowed for outcome in self.finals]

    def scaled(self, factor: float) -> "Candidate":
        """A copy whose runs take so many times as long."""

        def longer(outcome: TrialOutcome) -> TrialOutcome:
            return replace(outcome, seconds=factor * outcome.seconds)

        trials = {key: longer(outcome) for key, outcome in self.trials.items()}
        finals = list(map(longer, self.finals))
        return replace(self, trials=trials, finals=finals, tuned=factor * self.tuned, allowed=factor * self.allowed)

    def behind(self, other: "Candidate") -> float:
        """How many times as long as another finalist it took, with the seeds that both have."""
        seeds = min(len(self.finals), len(other.finals))
        return sum(self.final_times[:seeds]) / sum(other.final_times[:seeds])


@dataclass(kw_only=True, eq=False)
class Search:
    train: Train
    budget: Budget
    paces: Mapping[Setting, float]
    first: Trial
    """of one worker, with the target, a rate with which it learns, the seed for tuning, and its most samples"""
    reference: TrialOutcome
    """of one worker, until the target if it has reached it"""
    seed: int
    """the first fresh one"""
    sample_cost: float = 0.0
    """the seconds of the budget that a sample takes"""
    tell: Callable[[str], None] = lambda line: None
    """gets lines about the progress"""
    candidates: list[Candidate] = field(default_factory=list)
    hurried: bool = False
    """whether a larger budget would train more"""
    _deadline: float = inf
    _start: float = field(init=False)

    def __post_init__(self) -> None:
        self._start = self.budget.spent

    def tune_alone(self, end: float) -> None:
        """The first stage, which `run` includes. The `reference` is then that of the best rate."""
        with self._until(end):
            if not self.candidates and (single := self._enter(self.first.setting)).has_reached:
                self.reference = single.best_trials[0]

    @property
    def steps(self) -> int:
        """The number of steps that one worker takes to reach the target."""
        return ceil(self.reference.samples / self.first.setting.batch_size)

    def run(self, end: float) -> None:
        """Go through the stages, until ``end`` seconds of the budget are spent at the latest."""
        search_end, check, tuning = (self._start + share * (end - self._start) for share in (SEARCH, CHECK, TUNING))
        self.tune_alone(end)
        if self.hurried:
            return
        with self._until(end):
            self._open()
        if self.hurried:  # without all strategies, a winner would mean nothing
            return
        with self._until(tuning):
            while setting := self.shortlist.challenger(self.times):
                self.budget.check(search_end)
                self._enter(setting, LOST * min(self.times.values()))
            needed = RUNS_AFTER_CHECK * len(self._leaders()) * self.reference.samples * self.sample_cost
            self.budget.check(min(check, end - needed))  # a search that is continued gets here in no time
            self._check()
        with self._until(end):
            self._final()

    @contextmanager
    def _until(self, deadline: float) -> Iterator[None]:
        self._deadline = deadline
        try:
            yield
        except OutOfTime:
            self.hurried = True

    @property
    def shortlist(self) -> Shortlist:
        return Shortlist(paces=self.paces, single=self.first.setting, samples=self.reference.samples)

    @property
    def times(self) -> dict[Setting, float]:
        return {candidate.setting: candidate.tuned for candidate in self.candidates}

    @property
    def single(self) -> Candidate | None:
        """The fastest candidate with one worker."""
        return fastest_single(self.candidates)

    # ---- the stages

    def _open(self) -> None:
        """One setting of each strategy goes all the way, even if it loses: it may win on another network."""
        for setting in self.shortlist.openers():
            if setting not in self.times:
                self._enter(setting)

    def _check(self) -> None:
        """Tune the best with a second seed, because one seed often prefers a rate by luck. All get it, or none."""
        seeds = [self.first.seed, self.first.seed + 1]
        chosen = self._leaders()
        for candidate, (lr, seconds) in [(one, self._tune(one, seeds, PATIENCE * one.tuned)) for one in chosen]:
            candidate.lr, candidate.tuned = lr, seconds

    def _final(self) -> None:
        """Train the leaders with fresh seeds. DDP gets them too, for the comparison, but the answer can do without."""
        ddp = _fastest(one for one in self.candidates if one.setting.is_ddp and one.has_reached)
        leaders = self._leaders()
        running = [*leaders, ddp] if ddp and ddp not in leaders else leaders
        if not running:
            return
        self.tell(f"Training {count(len(running), 'finalist')} with fresh seeds.")
        for candidate in running:
            candidate.allowed = self._allowed(candidate)
        for done in range(1, MOST_SEEDS + 1):
            self._train_all([one for one in running if one in leaders], self.seed + done - 1)
            self._train_all([one for one in running if one not in leaders], self.seed + done - 1)
            leader = min(running, key=lambda one: sum(one.final_times))
            close = [one for one in running if one.behind(leader) <= (LOST if done >= FEWEST_SEEDS else LOST**3)]
            running = [one for one in running if one in close or one is self.single]
            if done >= ENOUGH_SEEDS and len(close) == 1:
                return

    def _train_all(self, finalists: Sequence[Candidate], seed: int) -> None:
        """The seed counts only if all of them have had it."""
        trials = [self._trial(one.setting, one.lr, seed, one.allowed) for one in finalists]
        outcomes = [self.train(replace(one, final=True, most_samples=inf), self._deadline) for one in trials]
        for candidate, outcome in zip(finalists, outcomes, strict=True):
            candidate.finals.append(outcome)

    def _allowed(self, candidate: Candidate) -> float:
        """The time that a finalist gets to reach the target.

        It gets more than in its tuning, which may have been lucky. One worker gets its whole training, and the others
        train until they have lost.
        """
        if candidate.setting.is_single:
            least = self.paces[candidate.setting] * self.first.most_samples
        else:
            least = LOST * self.single.tuned if self.single else inf
        return max(PATIENCE * candidate.tuned, least if isfinite(least) else 0.0)

    def _leaders(self) -> list[Candidate]:
        """One worker, the fastest with several, and those that are close to it."""
        arrived = sorted((one for one in self.candidates if one.has_reached), key=lambda one: one.tuned)
        several = [one for one in arrived if not one.setting.is_single][:FINALISTS]
        close = [one for one in several if one.tuned <= LOST * several[0].tuned]
        return [one for one in arrived if one is self.single] + close

    # ---- tuning

    def _enter(self, setting: Setting, most_seconds: float = inf) -> Candidate:
        """Tune a setting, from the rate of the most similar one. It enters only when it has had all its trials."""
        arrived = [one for one in self.candidates if one.has_reached]
        similar = min(arrived, key=lambda one: setting.distance(one.setting), default=self.first)
        candidate = Candidate(setting, similar.lr)
        candidate.lr, candidate.tuned = self._tune(candidate, [self.first.seed], most_seconds)
        self.candidates.append(candidate)
        result = f"{duration(candidate.tuned)}, learning rate {candidate.lr:g}" if candidate.has_reached else "dropped"
        self.tell(f"  {setting}: {result}")
        return candidate

    def _tune(self, candidate: Candidate, seeds: Sequence[int], most_seconds: float) -> tuple[float, float]:
        """The best rate and its seconds. It is doubled or halved until both its neighbours are slower."""
        costs: dict[float, tuple[float, float, float]] = {}
        best = lr = candidate.lr
        for _ in range(RATES):
            for seed in seeds:
                if (lr, seed) not in candidate.trials:
                    rival = candidate.trials.get((best, seed))
                    limit = min(most_seconds, rival.seconds) if rival and rival.reached else most_seconds
                    trial = self._trial(candidate.setting, lr, seed, limit)
                    candidate.trials[lr, seed] = self.train(trial, self._deadline)
            outcomes = [candidate.trials[lr, seed] for seed in seeds]
            costs[lr] = fmean(map(self._seconds, outcomes)), -fmean(one.best for one in outcomes), lr
            best = min(costs, key=costs.__getitem__)
            if not (untried := [rate for rate in (2 * best, best / 2) if rate not in costs]):
                break
            lr = untried[0]
        return best, costs[best][0]

    def _trial(self, setting: Setting, lr: float, seed: int, most_seconds: float) -> Trial:
        """With n times the total batch, a run is expected to need √n times the samples, and may have 2 n times."""
        larger, samples = setting.total_batch / self.first.setting.total_batch, self.reference.samples
        return replace(
            self.first,
            setting=setting,
            lr=lr,
            seed=seed,
            spacing=max(1, round(samples * sqrt(larger) / setting.total_batch / EVALUATIONS)),
            most_seconds=most_seconds,
            most_samples=2 * max(1, larger) * samples if self.reference.reached else self.first.most_samples,
        )

    def _seconds(self, outcome: TrialOutcome) -> float:
        """The seconds that a trial takes to reach the target.

        A run that was stopped counts as being as far on its way as one worker was with the same score.
        """
        if outcome.reached:
            return outcome.seconds
        if not (self.reference.reached and isfinite(outcome.best)):
            return inf
        whole = self.reference.samples
        part = next((samples for samples, score in self.reference.scores if score >= outcome.best), whole)
        return outcome.seconds / min(max(part / whole, 0.1), 0.8)


def fastest_single(candidates: Iterable[Candidate]) -> Candidate | None:
    """Return the fastest candidate with one worker."""
    return _fastest(candidate for candidate in candidates if candidate.setting.is_single)


def _fastest(candidates: Iterable[Candidate]) -> Candidate | None:
    return min(candidates, key=lambda one: one.tuned, default=None)
