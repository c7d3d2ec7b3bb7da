"""The checks that every strategy must pass, with or without an exercise."""

import re
import warnings
from collections.abc import Callable, Iterator, Set

from manyhands.report import numbers
from manyhands.studies.conformance.results import Verdict
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.utils.errors import DivergedError, RunError, UserError
from manyhands.utils.processes.time_limit import TimeLimitError, limited_to
from manyhands.utils.user_code.own_code import in_one_line

Verdicts = Iterator[tuple[str, Verdict]]

BACKENDS = 1e-5
"""the relative distance that another backend's order of summing can cause between the final weights"""
NOT_WANTED = Verdict("skipped", "as you asked")
_NOT_AWAITED = r"coroutine '\w*[Nn]ode\.([a-z]\w*)' was never awaited"


def guarded(check: Callable[[], Verdict], most_seconds: float | None = None) -> Verdict:
    """A run that stops fails its check. So does a forgotten ``await``, of which Python only warns."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", _NOT_AWAITED)
        try:
            with limited_to(most_seconds):
                verdict = check()
        except (UserError, RunError) as error:
            verdict = Verdict("failed", f"the run stops: {error}")
        except (Exception, SystemExit, TimeLimitError) as error:
            verdict = Verdict("failed", f"the run stops with {in_one_line(error)}")
    for warning in caught:
        if call := re.match(_NOT_AWAITED, str(warning.message)):
            return Verdict.unless(verdict.detail or "a call never runs", f"node.{call[1]} needs an await")
    return verdict


def trains(trials: VariantRuns) -> Verdict:
    try:
        losses = set(trials.reference.losses.values())
    except DivergedError as error:
        return Verdict.unless(error.problem, "a sum instead of a mean, a wrong sign, or too large a learning rate")
    if len(losses) == 1:
        return Verdict.unless("no step changes the test loss", "a step, an assignment or an await is missing")
    return Verdict("passed")


def repeats(trials: VariantRuns) -> Verdict:
    return Verdict.unless(
        difference(trials.reference, trials.train()),
        "random numbers that do not come from node.choose or node.seed, or state in self or in a global variable. "
        "Keep state in node.kept",
    )


def ignores_evaluations(trials: VariantRuns) -> Verdict:
    strategy = trials.specification.strategy
    if strategy.order_matters and not strategy.evaluates_while_training:
        return Verdict("skipped", "the order of messages matters, and it changes when nodes pause for an evaluation")
    return Verdict.unless(
        difference(trials.reference, trials.train(evaluate_every=2)),
        "the result depends on the clock or on the order of messages. If that is intended, set order_matters = True",
    )


def resumes(trials: VariantRuns) -> Verdict:
    specification = trials.specification
    if specification.strategy.evaluates_while_training:
        return Verdict("skipped", "the workers never pause, so a checkpoint lacks the work that is under way")
    return Verdict.unless(
        difference(trials.reference, trials.resumed(range(2, specification.total + 1))),
        "state in a local variable, which a checkpoint cannot save. Keep it in node.kept",
    )


def agrees_with_processes(trials: VariantRuns) -> Verdict:
    real = trials.on_processes()
    simulated = trials.replayed(real) if trials.specification.strategy.order_matters else trials.reference
    return Verdict.unless(
        difference(simulated, real, BACKENDS),
        "nodes share state in self or in a global variable, which only works in one process. Or the order of messages "
        "matters, and the class lacks order_matters = True",
    )


def state_on_self(changed: Set[str], has_failed: bool) -> Verdicts:
    """Name the attributes that runs have ``changed``. The other checks show whether that does harm."""
    if not changed:
        return
    changes = f"a run changes {numbers.listed([f'self.{name}' for name in sorted(changed)])}"
    advice = "all simulated nodes share self, and no checkpoint saves it. Use a local variable, or node.kept"
    if has_failed:
        yield "state on self", Verdict("failed", f"{changes}. Fix this first, because {advice}")
    else:
        yield "state on self", Verdict("passed", f"{changes}. That did no harm in these runs, but {advice}")
