"""`check_strategy`: tries a strategy on a tiny task, and says what does not hold."""

from collections.abc import Iterable, Set
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from manyhands import lab
from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated
from manyhands.studies.conformance.basics import (
    NOT_WANTED,
    Verdicts,
    agrees_with_processes,
    guarded,
    ignores_evaluations,
    repeats,
    resumes,
    state_on_self,
    trains,
)
from manyhands.studies.conformance.equivalence import equals
from manyhands.studies.conformance.exercises import Exercise, load_exercise
from manyhands.studies.conformance.judge import Judge
from manyhands.studies.conformance.options import has_effect, probes
from manyhands.studies.conformance.results import Checked, CheckError, Verdict
from manyhands.studies.conformance.trials import SAMPLES_EACH, TASK, VariantRuns, as_strategy, tiny_run
from manyhands.studies.conformance.watching import WatchingBackend
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.updates.privacy import NoPrivacy
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

OTHER_WORKERS = 3, 8
_SENDS_NOTHING = (
    "the strategy sends nothing in so short a run, so no check tries its exchanges. Give it a shorter period, or the "
    "check more epochs="
)


def check_strategy(
    strategy: Strategy | type[Strategy] | str,
    *,
    same_as: Strategy | type[Strategy] | str | None = None,
    exercise: Exercise | str | None = None,
    task: Task | str = TASK,
    processes: bool = True,
    quiet: bool = False,
    **options: Any,
) -> Checked:
    """Try a strategy on a tiny task, print a line for each check, and raise AssertionError if one fails.

    The same seed must give the same weights: in a second run, with fewer evaluations, after a resume, and on real
    processes. Each inherited option must have an effect, or be refused. With ``same_as``, such as ``"all-reduce"``, the
    weights must equal those of that strategy, except for rounding. An ``exercise`` has its own runs and criteria.
    It is an `Exercise`, the name of its file, or that of a built-in one, such as ``"ring"``.

    By default, 4 workers with unequal shares of 192 digits train for 3 epochs or rounds. The check then also tries 3
    and 8 workers. To change that, give a ``task``, or ``options`` of a `Specification`, such as ``workers=8``.
    ``processes=False`` leaves out the slowest check. The result has the ``verdicts`` by name, and the ``points`` of an
    exercise. No files are left behind.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    strategy = as_strategy(strategy)
    if exercise and (same_as or task != TASK or options):
        raise UserError("an exercise chooses its own runs: remove same_as, task and the options of a run")
    checked = Checked(strategy.name, {})
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder, terminal.silenced():
        verdicts: Iterable[tuple[str, Verdict]]
        if exercise:
            judge = Judge.ready_for(load_exercise(exercise), Path(folder), processes=processes)
            verdicts = judge.check(strategy).verdicts.items()
        else:
            other = None if same_as is None else as_strategy(same_as)
            verdicts = _general_checks(strategy, other, task, options, processes, Path(folder))
        for name, verdict in verdicts:
            checked.verdicts[name] = verdict
            if not quiet:
                print(verdict.line(name), flush=True)
    if checked.having("failed"):
        raise CheckError(checked)
    return checked


def _general_checks(
    strategy: Strategy, other: Strategy | None, task: Task | str, options: dict[str, Any], processes: bool, folder: Path
) -> Verdicts:
    if fixed := options.keys() & {"cluster", "evaluate_every", "until", "patience"}:
        raise UserError(f"check_strategy chooses {min(fixed)} itself: remove it")
    specification = tiny_run(strategy, other, task, options)
    own_task = None if isinstance(task, str) else task
    lab.check_arguments(specification, own_task)
    if isinstance(strategy, Federated) and strategy.privacy != NoPrivacy():  # the checks repeat its noise
        own_task = replace(own_task or load_task(specification.task), public=True)
    lab.prepare(specification, own_task)  # a run that is impossible is no failure of the strategy
    backend, has_failed = WatchingBackend(), False
    trials = VariantRuns(specification, own_task, folder, backend)
    for name, verdict in _of_strategy(trials, backend, other, processes, given=options.keys()):
        has_failed |= verdict.status == "failed"
        yield name, verdict
    yield from state_on_self(backend.changed, has_failed)


def _of_strategy(
    trials: VariantRuns, backend: WatchingBackend, other: Strategy | None, processes: bool, given: Set[str]
) -> Verdicts:
    """``given``: the options of the run that the user has chosen."""
    for name, basic in {"trains": trains, "same seed": repeats}.items():
        verdict = guarded(partial(basic, trials))
        yield name, verdict
        if verdict.status == "failed":
            yield "all other checks", Verdict("skipped", "they compare runs, so this one must pass first")
            return
    if trials.specification.nodes > 1 and not trials.reference.history[-1]["bytes"]:
        yield "communication", Verdict("skipped", _SENDS_NOTHING)
    yield "collectives", Verdict("passed", f"it calls {numbers.listed(backend.collectives or ['none'])}")
    if other:
        verdict = guarded(partial(equals, trials, other))
        yield f"same as {other}", verdict
    if given & {"workers", "mesh"} or (trials.task and trials.task.clients):
        yield "other numbers of workers", Verdict("skipped", "you have chosen the workers")
    elif verdict.status == "passed":
        for workers in OTHER_WORKERS:
            yield f"{workers} workers", guarded(partial(_with_workers, trials, workers, other, given))
    yield "fewer evaluations", guarded(partial(ignores_evaluations, trials))
    yield "resumed", guarded(partial(resumes, trials))
    yield "real processes", guarded(partial(agrees_with_processes, trials)) if processes else NOT_WANTED
    for probe in probes(trials.specification.strategy):
        yield str(probe), guarded(partial(has_effect, trials, probe))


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
    verdict = guarded(partial(equals, varied, other) if other else partial(trains, varied))
    if verdict.status != "failed":
        return Verdict("passed")
    advice = f"If the method is not meant for {workers} workers, raise UserError in its check(workers)"
    return Verdict("failed", f"{verdict.detail}. {advice}")


def _uneven_samples(workers: int) -> int:
    """Return a number of samples that neither the workers nor their batches divide."""
    return (SAMPLES_EACH + 5) * workers + 1
