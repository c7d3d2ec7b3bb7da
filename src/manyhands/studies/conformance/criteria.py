"""What an exercise can give points for."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf, isclose
from typing import Literal

from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.attempt import Attempt
from manyhands.studies.conformance.basics import agrees_with_processes, repeats, resumes
from manyhands.studies.conformance.equivalence import ROUNDING, likely_cause, mismatch
from manyhands.studies.conformance.results import Verdict
from manyhands.utils.errors import UserError

Diagnosis = Callable[[Attempt], str | None]
"""returns a text if it finds its mistake"""
Links = dict[tuple[int, int], float]
"""what is sent in a step or round, as a multiple of the model's size, by the ranks of the sender and the receiver"""
SLACK = 0.01
"""the share by which the bytes may differ: chunks are unequal or padded, and a message may carry a few numbers more"""


@dataclass(frozen=True, kw_only=True)
class Criterion(ABC):
    """A demand on a solution. It earns its points times the share of the runs in which it holds."""

    points: float
    """the points of a right solution"""
    mistakes: Sequence[Diagnosis] = ()
    """functions of the `Attempt` that explain a failure. The first text that one returns is the likely cause"""
    needs_weights: bool = True
    """whether a run with wrong weights earns nothing. It earns half if it is only wrong by a constant factor"""
    in_variants: bool = True
    """whether it is judged in all runs, or only in the first"""

    def __post_init__(self) -> None:
        if not (isinstance(self.points, int | float) and 0 <= self.points < inf):
            raise UserError(f"points must be a number from 0, not {self.points!r}")

    def prepare(self, attempt: Attempt) -> None:  # noqa: B027 - most have nothing to prepare
        """Train the runs that all solutions are compared with. The attempt has no solution yet."""

    @abstractmethod
    def judge(self, attempt: Attempt) -> Verdict:
        """Say whether the demand holds in one run."""

    def cause(self, attempt: Attempt) -> str:
        """Return the likely cause of a failure; empty if none is known."""
        return next(filter(None, (mistake(attempt) for mistake in self.mistakes)), "")


@dataclass(frozen=True, kw_only=True)
class SameWeights(Criterion):
    """The solution ends with the weights of the reference. A failure names the usual mistakes, such as a wrong sign."""

    tolerance: float = ROUNDING
    """the distance that rounding may cause, relative to the length of the weights"""
    needs_weights: bool = False

    def judge(self, attempt: Attempt) -> Verdict:
        differs = mismatch(attempt.trials, attempt.other, self.tolerance)
        return Verdict("failed", differs) if differs else Verdict("passed")

    def cause(self, attempt: Attempt) -> str:
        return super().cause(attempt) or likely_cause(attempt.trials, attempt.other, "the reference")


@dataclass(frozen=True, kw_only=True)
class WithinBudget(Criterion):
    """The solution needs at most so much memory, traffic or simulated time."""

    of: Literal["memory", "bytes", "seconds"]
    """the peak memory of the fullest node, the bytes of the busiest node in a step, or the time of a step"""
    at_most: float | Callable[[Attempt], float]
    """the budget, in bytes or seconds"""
    times: Strategy | type[Strategy] | str | None = None
    """a strategy. The budget is then a multiple of what this one needs in the same run"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.of not in _AMOUNTS:
            raise UserError(f"a budget is of memory, bytes or seconds, not of {self.of!r}")

    def prepare(self, attempt: Attempt) -> None:
        self._budget(attempt)

    def judge(self, attempt: Attempt) -> Verdict:
        needed, budget = getattr(attempt.solution, self.of), self._budget(attempt)
        words, write = _AMOUNTS[self.of]
        detail = f"{words} {write(needed)}, and the budget is {write(budget)}"
        return Verdict("passed" if needed <= budget or isclose(needed, budget) else "failed", detail)

    def _budget(self, attempt: Attempt) -> float:
        amount = self.at_most(attempt) if callable(self.at_most) else self.at_most
        return float(amount * getattr(attempt.run_of(self.times), self.of) if self.times else amount)


_AMOUNTS: dict[str, tuple[str, Callable[[float], str]]] = {
    "memory": ("the fullest node holds", numbers.size),
    "bytes": ("in a step, the busiest node sends", numbers.size),
    "seconds": ("in simulated time, a step takes", numbers.duration),
}


@dataclass(frozen=True, kw_only=True)
class Rule(Criterion):
    """A demand that you write yourself."""

    problem: Diagnosis
    """a function of the `Attempt` that returns what is wrong, or None"""

    def judge(self, attempt: Attempt) -> Verdict:
        problem = self.problem(attempt)
        return Verdict("failed", str(problem)) if problem else Verdict("passed")


@dataclass(frozen=True, kw_only=True)
class _Traffic(Criterion):
    patterns: Callable[[int], Sequence[Links]]
    """a function that returns the right ways to send for a number of workers. Each is a dict with the models that are
    sent in a step, by the ranks of the sender and the receiver. A server has the rank after the last worker"""
    rule: str
    """the demand in words, for the feedback"""
    needs_weights: bool = False

    def _nearest(self, attempt: Attempt) -> Links:
        """Return the right pattern that is most like the solution's."""
        sent = attempt.solution.links
        return min(self.patterns(attempt.workers), key=lambda links: len(links.keys() ^ sent.keys()))

    def _failure(self, attempt: Attempt, link: tuple[int, int], sends: str, instead: str = "") -> Verdict:
        sender, receiver = (f"worker {rank}" if rank < attempt.workers else "the server" for rank in link)
        return Verdict("failed", f"{sender} {sends} to {receiver}{instead}. In this exercise, {self.rule}")


@dataclass(frozen=True, kw_only=True)
class RightPeers(_Traffic):
    """The nodes send on all links of a pattern, and on no others."""

    def judge(self, attempt: Attempt) -> Verdict:
        sent, wanted = attempt.solution.links.keys(), self._nearest(attempt).keys()
        if extra := sent - wanted:
            return self._failure(attempt, min(extra), "sends")
        if missing := wanted - sent:
            return self._failure(attempt, min(missing), "sends nothing")
        return Verdict("passed", self.rule)


@dataclass(frozen=True, kw_only=True)
class RightBytes(_Traffic):
    """Each link of a pattern carries its bytes, within 1 %."""

    def judge(self, attempt: Attempt) -> Verdict:
        sent, unit = attempt.solution.links, "round" if attempt.trials.specification.rounds else "step"
        for link, models in self._nearest(attempt).items():
            size, right = sent.get(link, 0), models * attempt.model_bytes
            if not isclose(size, right, rel_tol=SLACK):
                sends = f"sends {numbers.size(size)} per {unit}"
                return self._failure(attempt, link, sends, f", instead of {numbers.size(right)}")
        of_workers = sum(size for (sender, _), size in sent.items() if sender < attempt.workers)
        models = of_workers / attempt.workers / attempt.model_bytes
        return Verdict("passed", f"each of {attempt.workers} workers sends {models:.2f} models per {unit}")


@dataclass(frozen=True, kw_only=True)
class Repetition(Criterion):
    """A demand for which the solution trains again."""

    in_variants: bool = False


@dataclass(frozen=True, kw_only=True)
class SameSeed(Repetition):
    """A second run with the same seed gives the same weights."""

    def judge(self, attempt: Attempt) -> Verdict:
        return repeats(attempt.trials)


@dataclass(frozen=True, kw_only=True)
class Resumes(Repetition):
    """A run that is interrupted and resumed gives the same weights."""

    def judge(self, attempt: Attempt) -> Verdict:
        return resumes(attempt.trials)


@dataclass(frozen=True, kw_only=True)
class RealProcesses(Repetition):
    """Real processes give the same weights. If they do not, budgets earn nothing: a global variable costs no bytes."""

    def judge(self, attempt: Attempt) -> Verdict:
        return agrees_with_processes(attempt.trials)
