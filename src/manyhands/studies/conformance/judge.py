"""Gives a solution its points: each criterion of an exercise is judged in each of its runs."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple, Self

from manyhands.report import numbers
from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.base import Strategy
from manyhands.strategies.helpers.subclasses import built_in_base
from manyhands.studies.conformance.attempt import Attempt
from manyhands.studies.conformance.basics import NOT_WANTED, guarded, state_on_self, trains
from manyhands.studies.conformance.criteria import Criterion, RealProcesses, Repetition, SameWeights, WithinBudget
from manyhands.studies.conformance.equivalence import is_scaled
from manyhands.studies.conformance.exercises import OWN_CODE, TRAINS, Exercise
from manyhands.studies.conformance.results import Checked, Verdict
from manyhands.studies.conformance.trials import TASK, SharedWork, VariantRuns, as_strategy, tiny_run
from manyhands.studies.conformance.watching import COLLECTIVES, WatchingBackend
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.cores import processor_seconds
from manyhands.utils.processes.time_limit import TimeLimitError
from manyhands.utils.user_code.own_code import blaming

LEAST_SECONDS, PATIENCE = 20, 25
"""a check may compute for this many seconds, or this many times as long as a run of the reference on this machine"""
LEAST_BYTES = 50e6
"""a node may always send this much in a run"""
_NOT_REACHED = Verdict("skipped", "another check must pass first")
_NEEDS_WEIGHTS = "it earns all its points only with the right weights"
_NEEDS_PROCESSES = Verdict("skipped", "a budget counts only if the solution also works on real processes")


class _Variant(NamedTuple):
    options: Mapping[str, Any]
    """the changes of the first run"""
    name: str = ""
    is_hidden: bool = False


class _Finding(NamedTuple):
    variant: _Variant
    verdict: Verdict
    share: float
    """the share of this run's points that it has earned"""


@dataclass
class Judge:
    """Judges solutions of an exercise. They share the runs that they are compared with, which are in ``folder``."""

    exercise: Exercise
    folder: Path
    processes: bool = True
    """whether the criteria with real processes count"""
    seconds: float = LEAST_SECONDS
    """the processor time of one check"""
    shared: SharedWork = field(default_factory=SharedWork)

    @classmethod
    def ready_for(cls, exercise: Exercise, folder: Path, *, processes: bool = True) -> Self:
        """Train the runs to compare with. Raises UserError if that fails, because it is no fault of a solution."""
        judge, seconds = cls(exercise, folder, processes), []
        reference = as_strategy(exercise.reference)
        stand_in = AllReduce() if reference.name == "single" else reference
        for variant in judge.variants:
            start = processor_seconds()
            try:
                with blaming("its code fails"):
                    attempt = judge.attempt(stand_in, variant, WatchingBackend())
                    _ = attempt.reference
                    for criterion in exercise.criteria.values():
                        criterion.prepare(attempt)
            except (UserError, RunError) as error:
                options = dict(variant.options or exercise.run)
                raise UserError(f"the exercise does not work with {options}: {error}") from None
            seconds.append(processor_seconds() - start)
        judge.seconds = max(LEAST_SECONDS, PATIENCE * max(seconds[1:] or seconds))  # the first also imports
        return judge

    @property
    def variants(self) -> list[_Variant]:
        shown = [_Variant(options, name) for name, options in self.exercise.variants.items()]
        return [_Variant({}), *shown, *(_Variant(options, is_hidden=True) for options in self.exercise.hidden)]

    def attempt(self, strategy: Strategy, variant: _Variant, backend: WatchingBackend) -> Attempt:
        options, reference = {**self.exercise.run, **variant.options}, as_strategy(self.exercise.reference)
        task = options.pop("task", TASK)
        run, folder = tiny_run(strategy, reference, task, options), Path(mkdtemp(dir=self.folder))
        trials = VariantRuns(run, None if isinstance(task, str) else task, folder, backend, self.shared)
        return Attempt(trials, reference, backend)

    def check(self, strategy: Strategy) -> Checked:
        *_, checked = self.progress(strategy)
        return checked

    def progress(self, strategy: Strategy, announce: Callable[[float], None] = lambda _: None) -> Iterator[Checked]:
        """Yield the verdicts so far after each run. ``announce`` gets the time limit before each check."""
        hearing = _Hearing(self, strategy, announce)
        for number, variant in enumerate(self.variants):
            has_ended = hearing.try_in(variant, is_first=not number)
            yield hearing.checked()
            if not (has_ended or number):  # the other runs would hang as well
                return


def unjudged(exercise: Exercise) -> dict[str, Verdict]:
    """Return the verdicts of the criteria for a solution that cannot run."""
    return {name: replace(_NOT_REACHED, most=criterion.points) for name, criterion in exercise.criteria.items()}


class _Hearing:
    """Collects what the runs show about one solution."""

    def __init__(self, judge: Judge, strategy: Strategy, announce: Callable[[float], None]) -> None:
        self._judge, self._exercise, self._strategy, self._announce = judge, judge.exercise, strategy, announce
        self._findings: defaultdict[str, list[_Finding]] = defaultdict(list)
        self._changed: set[str] = set()

    def try_in(self, variant: _Variant, is_first: bool) -> bool:
        """Judge one run. Return whether it has ended within its time."""
        backend = WatchingBackend()
        attempt = cache(partial(self._begin, variant, backend))
        trained = self._guarded(lambda: trains(attempt().trials))
        self._findings[TRAINS].append(_Finding(variant, trained, 0))
        if trained.status == "passed":
            own_code = self._has_own_code(backend)
            self._findings[OWN_CODE].append(_Finding(variant, own_code, 0))
            if own_code.status == "passed":
                self._try_criteria(attempt(), variant, is_first)
        self._changed |= backend.changed
        return str(TimeLimitError()) not in trained.detail

    def _begin(self, variant: _Variant, backend: WatchingBackend) -> Attempt:
        servers = self._exercise.servers
        if self._strategy.servers != servers:
            raise UserError(f"this exercise needs servers = {servers} in the class, not {self._strategy.servers}")
        attempt = self._judge.attempt(self._strategy, variant, backend)
        backend.most_bytes = max(LEAST_BYTES, 4 * attempt.workers * attempt.model_bytes * attempt.reference.steps)
        return attempt

    def _has_own_code(self, backend: WatchingBackend) -> Verdict:
        forbidden, allowed = set(self._exercise.forbidden), self._exercise.builds_on
        used = [f"node.{name}" for name in sorted(backend.calls & forbidden)]
        if not used and forbidden >= set(COLLECTIVES):
            used = backend.collectives
        base = built_in_base(type(self._strategy))
        if base in Strategy.family.values() and not (allowed and issubclass(allowed, base)):
            used.append(f"the built-in strategy {base.__module__}")
        elif not allowed:
            used += sorted(backend.borrowed)
        if used:
            return Verdict("failed", f"it calls {numbers.listed(used)}. In this exercise, write that part yourself")
        return Verdict("passed")

    def _try_criteria(self, attempt: Attempt, variant: _Variant, is_first: bool) -> None:
        credit = cache(partial(self._credit, attempt))
        for name, criterion in self._counting().items():
            if not (is_first or criterion.in_variants):
                continue
            share = credit() if criterion.needs_weights else 1
            if not share and isinstance(criterion, Repetition):
                continue
            patience = 10 if isinstance(criterion, RealProcesses) else 1  # we are idle while they compute
            verdict = self._guarded(partial(criterion.judge, attempt), patience)
            if verdict.status == "failed" and not variant.is_hidden and not self._has_failed(name):
                verdict = self._explained(verdict, criterion, attempt)
            self._findings[name].append(_Finding(variant, verdict, 0 if verdict.status == "failed" else share))

    def _credit(self, attempt: Attempt) -> float:
        """Return the share that a run can earn of what needs the right weights. A wrong factor saves no work."""
        own = [criterion for criterion in self._exercise.criteria.values() if isinstance(criterion, SameWeights)]
        weights = own[0] if own else SameWeights(points=0)
        if self._guarded(partial(weights.judge, attempt)).status == "passed":
            return 1
        scaled = self._guarded(lambda: Verdict("passed" if is_scaled(attempt.trials, attempt.other) else "failed"))
        return 0.5 if scaled.status == "passed" else 0

    def _explained(self, failure: Verdict, criterion: Criterion, attempt: Attempt) -> Verdict:
        """Add the likely cause, unless the search for it fails as well."""
        cause = self._guarded(lambda: Verdict("passed", criterion.cause(attempt)))
        return Verdict.unless(failure.detail, cause.detail) if cause.status == "passed" and cause.detail else failure

    def _guarded(self, check: Callable[[], Verdict], patience: float = 1) -> Verdict:
        self._announce(patience * self._judge.seconds)
        return guarded(check, patience * self._judge.seconds)

    def _counting(self) -> dict[str, Criterion]:
        criteria = self._exercise.criteria.items()
        return {name: one for name, one in criteria if self._judge.processes or not isinstance(one, RealProcesses)}

    def _has_failed(self, check: str) -> bool:
        return any(finding.verdict.status == "failed" for finding in self._findings[check])

    def checked(self) -> Checked:
        """Return the verdicts on all runs so far."""
        verdicts, counting = {name: _summary(self._findings[name]) for name in (TRAINS, OWN_CODE)}, self._counting()
        shares_memory = any(isinstance(one, RealProcesses) and self._has_failed(name) for name, one in counting.items())
        for name, criterion in self._exercise.criteria.items():
            if name not in counting:
                verdicts[name] = NOT_WANTED
            elif shares_memory and isinstance(criterion, WithinBudget):
                verdicts[name] = replace(_NEEDS_PROCESSES, most=criterion.points)
            else:
                runs = len(self._judge.variants) if criterion.in_variants else 1
                verdicts[name] = _with_points(self._findings[name], runs, criterion.points)
        verdicts.update(state_on_self(self._changed, any(map(self._has_failed, verdicts))))
        failures = [
            finding for name in verdicts for finding in self._findings[name] if finding.verdict.status == "failed"
        ]
        hidden = dict.fromkeys(str(dict(finding.variant.options)) for finding in failures if finding.variant.is_hidden)
        return Checked(self._strategy.name, verdicts, tuple(hidden))


def _summary(findings: list[_Finding]) -> Verdict:
    """Return the first failure, or else the verdict on the first run. Of hidden runs, only their number shows."""
    failures = [finding for finding in findings if finding.verdict.status == "failed"]
    shown = [finding for finding in failures or findings if not finding.variant.is_hidden]
    if not failures:
        return shown[0].verdict if shown else _NOT_REACHED
    if not shown:
        hidden = numbers.count(len(failures), "hidden variant")
        return Verdict("failed", f"it fails in {hidden}. Does your code assume a number of workers, a size or a seed?")
    name, detail = shown[0].variant.name, shown[0].verdict.detail
    if others := len(failures) - 1:
        sentence = detail if detail.endswith((".", "?")) else f"{detail}."
        detail = f"{sentence} It also fails in {numbers.count(others, 'other run')}"
    return Verdict("failed", f"with {name}, {detail}" if name else detail)


def _with_points(findings: list[_Finding], runs: int, most: float) -> Verdict:
    verdict, share = _summary(findings), sum(finding.share for finding in findings) / runs
    if share == 1:
        return replace(verdict, points=most, most=most)
    if verdict.status == "passed":
        reason = _NEEDS_WEIGHTS if len(findings) == runs else "it earns nothing in the runs that fail another check"
        verdict = Verdict("skipped", f"{verdict.detail}; but {reason}" if verdict.detail else reason)
    return replace(verdict, points=most * share, most=most)
