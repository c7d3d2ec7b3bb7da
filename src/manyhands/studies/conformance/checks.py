"""`check_strategy`: tries a strategy on a tiny task, and says what does not hold."""

import re
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from manyhands import lab
from manyhands.strategies.base import Strategy
from manyhands.studies.conformance.equivalence import equals, length_for
from manyhands.studies.conformance.options import has_effect, probes
from manyhands.studies.conformance.results import Checked, CheckError, Verdict
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import Trials
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.specification import Specification
from manyhands.trainer.traits import traits_of
from manyhands.utils.config.own_code import in_one_line
from manyhands.utils.config.values import accept
from manyhands.utils.errors import DivergedError, RunError, UserError
from manyhands.utils.system import terminal

WORKERS, SAMPLES_EACH, LENGTH = 4, 48, 3
BACKENDS = 1e-5
"""the relative distance that another backend's order of summing can cause between the final weights"""
_SENDS_NOTHING = (
    "the strategy sends nothing in so short a run, so no check tries its exchanges. Give it a shorter period, or the "
    "check more epochs="
)
_NOT_AWAITED = r"coroutine '\w*Node\.([a-z]\w*)' was never awaited"


def check_strategy(
    strategy: Strategy | type[Strategy] | str,
    *,
    same_as: Strategy | type[Strategy] | str | None = None,
    task: Task | str = "mnist-mini/mlp",
    processes: bool = True,
    quiet: bool = False,
    **options: Any,
) -> Checked:
    """Try a strategy on a tiny task, print a line for each check, and raise AssertionError if one fails.

    The same seed must give the same weights: in a second run, with fewer evaluations, after a resume, and on real
    processes. Each inherited option must have an effect, or be refused. With ``same_as``, such as ``"all-reduce"``, the
    weights must equal those of that strategy, except for rounding.

    By default, 4 workers with unequal shares of 192 digits train for 3 epochs or rounds. To change that, give a
    ``task``, or ``options`` of a `Specification`, such as ``workers=8``. ``processes=False`` leaves out the slowest
    check. The result has the ``verdicts`` by name. No files are left behind.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    other = None if same_as is None else _as_strategy(same_as)
    specification = _tiny_run(_as_strategy(strategy), other, task, options)
    own_task = None if isinstance(task, str) else task
    lab.check_arguments(specification, own_task)
    lab.prepare(specification, own_task)  # a run that is impossible is no failure of the strategy
    checked = Checked(specification.strategy.name, {})
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder, terminal.silenced():
        for name, verdict in _verdicts(Trials(specification, own_task, Path(folder)), other, processes):
            checked.verdicts[name] = verdict
            if not quiet:
                print(verdict.line(name), flush=True)
    if checked.having("failed"):
        raise CheckError(checked)
    return checked


def _as_strategy(given: Strategy | type[Strategy] | str) -> Strategy:
    if isinstance(given, type) and issubclass(given, Strategy):
        return given()
    strategy: Strategy = accept("--strategy", Strategy, given)
    return strategy


def _tiny_run(strategy: Strategy, other: Strategy | None, task: Task | str, options: dict[str, Any]) -> Specification:
    """Unequal clients, so that a wrong weight in a mean shows. Every step is evaluated."""
    if fixed := options.keys() & {"cluster", "evaluate_every", "until", "patience"}:
        raise UserError(f"check_strategy chooses {min(fixed)} itself: remove it")
    if other:
        strategy = traits_of(strategy).counting_in(other.unit)
    defaults: dict[str, Any] = {"batch_size": 12, "device": "cpu", "kernels": "torch", "evaluate_every": "1steps"}
    if isinstance(task, str):
        defaults |= {"task": task, "test_samples": 100}
    if isinstance(task, str) or not getattr(task, "clients", ()):
        workers = accept("--workers", int, options.get("workers", 1 if strategy.name == "single" else WORKERS))
        defaults["workers"] = workers
        if isinstance(task, str):
            defaults["samples"] = SAMPLES_EACH * workers
        if "data" in strategy.supported_faults and workers > 1:  # otherwise workers have no samples of their own
            defaults["partition"] = "quantity:2"
    if not options.keys() & {"epochs", "rounds"}:
        defaults |= length_for(strategy, LENGTH)
    return Specification(strategy=strategy, cluster=Simulated(threads=1), **(defaults | options))


def _verdicts(trials: Trials, other: Strategy | None, processes: bool) -> Iterator[tuple[str, Verdict]]:
    for name, basic in {"trains": trains, "same seed": repeats}.items():
        verdict = _guarded(basic, trials)
        yield name, verdict
        if verdict.status == "failed":
            yield "all other checks", Verdict("skipped", "they compare runs, so this one must pass first")
            return
    if trials.specification.nodes > 1 and not trials.reference.history[-1]["bytes"]:
        yield "communication", Verdict("skipped", _SENDS_NOTHING)
    if other:
        yield f"same as {other}", _guarded(partial(equals, other=other), trials)
    yield "fewer evaluations", _guarded(ignores_evaluations, trials)
    yield "resumed", _guarded(resumes, trials)
    yield "real processes", _guarded(agrees_with_processes, trials) if processes else Verdict("skipped", "as you asked")
    for probe in probes(trials.specification.strategy):
        yield str(probe), _guarded(partial(has_effect, probe=probe), trials)


def _guarded(check: Callable[[Trials], Verdict], trials: Trials) -> Verdict:
    """A run that stops fails its check. So does a forgotten ``await``, of which Python only warns."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", _NOT_AWAITED)
        try:
            verdict = check(trials)
        except (UserError, RunError) as error:
            verdict = Verdict("failed", f"the run stops: {error}")
        except Exception as error:
            verdict = Verdict("failed", f"the run stops with {in_one_line(error)}")
    for warning in caught:
        if call := re.match(_NOT_AWAITED, str(warning.message)):
            return Verdict.unless(verdict.detail or "a call never runs", f"node.{call[1]} needs an await")
    return verdict


def trains(trials: Trials) -> Verdict:
    try:
        losses = set(trials.reference.losses.values())
    except DivergedError as error:
        return Verdict.unless(error.problem, "a sum instead of a mean, a wrong sign, or too large a learning rate")
    if len(losses) == 1:
        return Verdict.unless("no step changes the test loss", "a step, an assignment or an await is missing")
    return Verdict("passed")


def repeats(trials: Trials) -> Verdict:
    return Verdict.unless(
        difference(trials.reference, trials.train()),
        "random numbers that do not come from node.choose or node.seed, or state in self or in a global variable. "
        "Keep state in node.kept",
    )


def ignores_evaluations(trials: Trials) -> Verdict:
    strategy = trials.specification.strategy
    if strategy.order_matters and not strategy.evaluates_while_training:
        return Verdict("skipped", "the order of messages matters, and it changes when nodes pause for an evaluation")
    return Verdict.unless(
        difference(trials.reference, trials.train(evaluate_every=2)),
        "the result depends on the clock or on the order of messages. If that is intended, set order_matters = True",
    )


def resumes(trials: Trials) -> Verdict:
    specification = trials.specification
    if specification.strategy.evaluates_while_training:
        return Verdict("skipped", "the workers never pause, so a checkpoint lacks the work that is under way")
    return Verdict.unless(
        difference(trials.reference, trials.resumed(range(2, specification.total + 1))),
        "state in a local variable, which a checkpoint cannot save. Keep it in node.kept",
    )


def agrees_with_processes(trials: Trials) -> Verdict:
    real = trials.on_processes()
    simulated = trials.replayed(real) if trials.specification.strategy.order_matters else trials.reference
    return Verdict.unless(
        difference(simulated, real, BACKENDS),
        "nodes share state in self or in a global variable, which only works in one process. Or the order of messages "
        "matters, and the class lacks order_matters = True",
    )
