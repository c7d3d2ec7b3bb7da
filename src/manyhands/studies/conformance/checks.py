"""`check_strategy`: tries a strategy on a tiny task, and says what does not hold."""

import re
import warnings
from collections.abc import Callable, Iterator, Set
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from manyhands import lab
from manyhands.report import numbers
from manyhands.runs.format import ExerciseName
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated
from manyhands.studies.conformance.equivalence import equals, length_for, uses_optimizer
from manyhands.studies.conformance.exercises import EXERCISES, Exercise
from manyhands.studies.conformance.options import has_effect, probes
from manyhands.studies.conformance.results import Checked, CheckError, Verdict
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.studies.conformance.watching import WatchingBackend
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.specification import Specification
from manyhands.trainer.traits import traits_of
from manyhands.updates.privacy import NoPrivacy
from manyhands.utils.config.own_code import in_one_line
from manyhands.utils.config.values import accept
from manyhands.utils.errors import DivergedError, RunError, UserError
from manyhands.utils.system import terminal
from manyhands.utils.system.time_limit import TimeLimitError, limited_to

Verdicts = Iterator[tuple[str, Verdict]]

WORKERS, SAMPLES_EACH, LENGTH = 4, 48, 3
OTHER_WORKERS, EXERCISE_WORKERS = (3, 8), (2, 3, 7, 8)
TASK = "mnist-mini/mlp"
SMOOTH_TASK = "mnist-mini/logistic"
"""the task of the exercises. It has no ReLU, which a rounding error could switch on or off"""
UNEQUAL = "quantity:2"
MOST_SECONDS, MOST_BYTES = 30, 50e6
"""the seconds of one check of an exercise, and the bytes of a node in one run. Solutions need far less"""
BACKENDS = 1e-5
"""the relative distance that another backend's order of summing can cause between the final weights"""
_SENDS_NOTHING = (
    "the strategy sends nothing in so short a run, so no check tries its exchanges. Give it a shorter period, or the "
    "check more epochs="
)
_NOT_WANTED = Verdict("skipped", "as you asked")
_NOT_AWAITED = r"coroutine '\w*[Nn]ode\.([a-z]\w*)' was never awaited"


def check_strategy(
    strategy: Strategy | type[Strategy] | str,
    *,
    same_as: Strategy | type[Strategy] | str | None = None,
    exercise: ExerciseName | None = None,
    task: Task | str = TASK,
    processes: bool = True,
    quiet: bool = False,
    **options: Any,
) -> Checked:
    """Try a strategy on a tiny task, print a line for each check, and raise AssertionError if one fails.

    The same seed must give the same weights: in a second run, with fewer evaluations, after a resume, and on real
    processes. Each inherited option must have an effect, or be refused. With ``same_as``, such as ``"all-reduce"``, the
    weights must equal those of that strategy, except for rounding. An ``exercise``, such as ``"ring"``, also demands
    single messages with the right peers and bytes.

    By default, 4 workers with unequal shares of 192 digits train for 3 epochs or rounds. The check then also tries 3
    and 8 workers. To change that, give a ``task``, or ``options`` of a `Specification`, such as ``workers=8``.
    ``processes=False`` leaves out the slowest check. The result has the ``verdicts`` by name. No files are left behind.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    strategy, exercise = _as_strategy(strategy), accept("exercise", ExerciseName | None, exercise)
    if exercise and (same_as or task != TASK or options):
        raise UserError("an exercise chooses its own runs: remove same_as, task and the options of a run")
    checked = Checked(strategy.name, {})
    backend = WatchingBackend(MOST_BYTES) if exercise else WatchingBackend()
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder, terminal.silenced():
        if exercise:
            verdicts = _of_solution(strategy, EXERCISES[exercise], Path(folder), backend, processes)
        else:
            other = None if same_as is None else _as_strategy(same_as)
            specification = _tiny_run(strategy, other, task, options)
            own_task = None if isinstance(task, str) else task
            lab.check_arguments(specification, own_task)
            if isinstance(strategy, Federated) and strategy.privacy != NoPrivacy():  # the checks repeat its noise
                own_task = replace(own_task or load_task(specification.task), public=True)
            lab.prepare(specification, own_task)  # a run that is impossible is no failure of the strategy
            trials = VariantRuns(specification, own_task, Path(folder), backend)
            verdicts = _of_strategy(trials, backend, other, processes, given=options.keys())
        for name, verdict in chain(verdicts, _state_on_self(backend, checked)):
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
            defaults["partition"] = UNEQUAL
    if not options.keys() & {"epochs", "rounds"}:
        defaults |= length_for(strategy, LENGTH)
    return Specification(strategy=strategy, cluster=Simulated(threads=1), **(defaults | options))


def _of_strategy(
    trials: VariantRuns, backend: WatchingBackend, other: Strategy | None, processes: bool, given: Set[str]
) -> Verdicts:
    """``given``: the options of the run that the user has chosen."""
    for name, basic in {"trains": trains, "same seed": repeats}.items():
        verdict = _guarded(partial(basic, trials))
        yield name, verdict
        if verdict.status == "failed":
            yield "all other checks", Verdict("skipped", "they compare runs, so this one must pass first")
            return
    if trials.specification.nodes > 1 and not trials.reference.history[-1]["bytes"]:
        yield "communication", Verdict("skipped", _SENDS_NOTHING)
    yield "collectives", _collectives(backend)
    if other:
        verdict = _guarded(partial(equals, trials, other))
        yield f"same as {other}", verdict
    if given & {"workers", "mesh"} or (trials.task and trials.task.clients):
        yield "other numbers of workers", Verdict("skipped", "you have chosen the workers")
    elif verdict.status == "passed":
        for workers in OTHER_WORKERS:
            yield f"{workers} workers", _guarded(partial(_with_workers, trials, workers, other, given))
    yield "fewer evaluations", _guarded(partial(ignores_evaluations, trials))
    yield "resumed", _guarded(partial(resumes, trials))
    yield "real processes", _guarded(partial(agrees_with_processes, trials)) if processes else _NOT_WANTED
    for probe in probes(trials.specification.strategy):
        yield str(probe), _guarded(partial(has_effect, trials, probe))


def _with_workers(trials: VariantRuns, workers: int, other: Strategy | None, given: Set[str]) -> Verdict:
    keeps_samples = trials.task is not None or "samples" in given
    samples = trials.specification.samples if keeps_samples else _uneven_samples(workers)
    try:
        varied = trials.varied(workers=workers, samples=samples)
        lab.prepare(varied.specification, varied.task)
        if other:
            other.check(workers)
    except (UserError, ValueError, AssertionError) as error:  # the strategy refuses this number before it trains
        return Verdict("skipped", str(error))
    verdict = _guarded(partial(equals, varied, other) if other else partial(trains, varied))
    if verdict.status != "failed":
        return Verdict("passed")
    advice = f"If the method is not meant for {workers} workers, raise UserError in its check(workers)"
    return Verdict("failed", f"{verdict.detail}. {advice}")


def _uneven_samples(workers: int) -> int:
    """Return a number of samples that neither the workers nor their batches divide."""
    return (SAMPLES_EACH + 5) * workers + 1


def _of_solution(
    strategy: Strategy, exercise: Exercise, folder: Path, backend: WatchingBackend, processes: bool
) -> Verdicts:
    """Yield the same checks for every solution. Those after a failure are skipped, because they would repeat it."""
    other = _as_strategy(exercise.same_as)

    @cache
    def trials() -> VariantRuns:
        if strategy.servers != exercise.servers:
            raise UserError(f"this exercise needs servers = {exercise.servers} in the class, not {strategy.servers}")
        return VariantRuns(_tiny_run(strategy, other, SMOOTH_TASK, {"partition": UNEQUAL}), None, folder, backend)

    def with_changes(**changes: Any) -> Verdict:
        varied = trials().varied(**changes)
        run = varied.reference
        verdicts = [
            _sends_itself(backend),
            equals(varied, other),
            exercise.has_right_peers(run),
            exercise.has_right_bytes(run),
        ]
        return next((verdict for verdict in verdicts if verdict.status == "failed"), Verdict("passed"))

    checks: dict[str, Callable[[], Verdict]] = {
        "trains": lambda: trains(trials()),
        "collectives": lambda: _sends_itself(backend),
        "same seed": lambda: repeats(trials()),
        f"same as {other}": lambda: equals(trials(), other),
        "peers": lambda: exercise.has_right_peers(trials().reference),
        "bytes": lambda: exercise.has_right_bytes(trials().reference),
    }
    for workers in EXERCISE_WORKERS:
        checks[f"{workers} workers"] = partial(with_changes, workers=workers, samples=_uneven_samples(workers))
    one_step = {"samples": 16 * WORKERS, "batch_size": 16, "partition": "iid", **length_for(other, 1)}
    checks["another model and learning rate"] = partial(with_changes, task=TASK, lr=0.1, **one_step)
    if exercise.optimizer:
        checks["another optimizer"] = lambda: uses_optimizer(trials().varied(optimizer=exercise.optimizer), other)
    checks["resumed"] = lambda: resumes(trials())
    checks["real processes"] = lambda: agrees_with_processes(trials()) if processes else _NOT_WANTED
    has_failed = False
    for name, check in checks.items():
        seconds = 10 * MOST_SECONDS if name == "real processes" else MOST_SECONDS  # we are idle while they compute
        verdict = Verdict("skipped") if has_failed else _guarded(check, seconds)
        has_failed |= verdict.status == "failed"
        yield name, verdict


def _collectives(backend: WatchingBackend) -> Verdict:
    return Verdict("passed", f"it calls {numbers.listed(backend.collectives or ['none'])}")


def _sends_itself(backend: WatchingBackend) -> Verdict:
    if built_in := backend.collectives or sorted(backend.borrowed):
        advice = "In this exercise, write the exchange yourself, with node.send, receive, broadcast and gather"
        return Verdict("failed", f"it calls {numbers.listed(built_in)}. {advice}")
    return _collectives(backend)


def _state_on_self(backend: WatchingBackend, checked: Checked) -> Verdicts:
    """Name the attributes that runs have changed. The other checks show whether that does harm."""
    if not backend.changed:
        return
    changes = f"a run changes {numbers.listed([f'self.{name}' for name in sorted(backend.changed)])}"
    advice = "all simulated nodes share self, and no checkpoint saves it. Use a local variable, or node.kept"
    if checked.having("failed"):
        yield "state on self", Verdict("failed", f"{changes}. Fix this first, because {advice}")
    else:
        yield "state on self", Verdict("passed", f"{changes}. That did no harm in these runs, but {advice}")


def _guarded(check: Callable[[], Verdict], most_seconds: float | None = None) -> Verdict:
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
