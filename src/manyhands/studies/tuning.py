"""Chooses the settings of each method of a study: on validation data, with another seed, and with equal budgets."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import chain, count
from math import inf
from pathlib import Path

from manyhands.config.json_files import flatten
from manyhands.config.values import write
from manyhands.errors import RunError, UserError
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.specification import Specification
from manyhands.optim.optimizers import FromTask
from manyhands.runs import reading
from manyhands.runs.folder import TUNING, RunFolder
from manyhands.runs.format import TrialRecord
from manyhands.runs.reading import RunView
from manyhands.studies.grid import StudyPlan, distinct, with_seeds

SEED = 100
"""of the trials; if the study uses it too, the next free one"""
RunStudy = Callable[[StudyPlan, Path], object]
Prepare = Callable[[Specification], Experiment]


def tune(study: StudyPlan, out: Path, run: RunStudy, tell: Callable[[str], None], prepare: Prepare) -> StudyPlan:
    """The study with the best settings of each method, and with its trials; unchanged if it has no tuning.

    A method is a group of runs that differ only in their seed. If the study has a target, trials stop there and the
    fastest wins, because the report ranks by this time. The trials are a study of their own, in a folder inside
    ``out``, so they continue after an interruption. Raises UserError if methods get different numbers of trials, and
    RunError if all trials of a method fail.
    """
    if not study.tuning:
        return study
    RunFolder(out).is_begun("study")
    seed = next(seed for seed in count(SEED) if all(one.seed != seed for one in study.specifications))
    methods = with_seeds(study.specifications, [seed])
    best = {method: _first_trial(method, study.tuning.task, study.target, prepare) for method in methods}
    tried: dict[Specification, tuple[Specification, ...]] = dict.fromkeys(methods, ())
    results: dict[Specification, RunView] = {}
    for number, stage in enumerate(study.tuning.stages, 1):
        for method, new in zip(methods, _checked([stage(best[method]) for method in methods]), strict=True):
            tried[method] = distinct([*tried[method], *(one.resolved() for one in new)])
        tell(f"tuning, stage {number} of {len(study.tuning.stages)}")
        trials = StudyPlan(name=f"{study.name}: tuning", specifications=distinct(list(chain(*tried.values()))))
        results = _results(trials, out / TUNING, run)
        best = {method: min(tried[method], key=lambda one: _cost(results[one])) for method in methods}
    records = []
    for method, name in zip(methods, _names(methods), strict=True):
        if not (result := results[best[method]]).finished:
            raise RunError(f"all trials of {name} failed, the first with: {result.record.get('error')}")
        for trial, settings in zip(tried[method], _differences(tried[method]), strict=True):
            seconds, score = _outcome(results[trial])
            chosen = trial == best[method]
            records.append(
                TrialRecord(method=name, settings=settings, score=score, seconds_to_target=seconds, chosen=chosen)
            )
    runs = [
        replace(best[replace(one, seed=seed)], task=one.task, until=one.until, seed=one.seed)
        for one in study.specifications
    ]
    return replace(study, specifications=distinct(runs), tuning=None, trials=tuple(records))


def _first_trial(method: Specification, task: str, target: float | None, prepare: Prepare) -> Specification:
    """What the first stage gets. Raises UserError if the test set would choose the settings."""
    trial = replace(method, task=task or method.task, until=target if method.until is None else method.until)
    experiment = prepare(trial)
    if not task and experiment.task.validation is None:
        raise UserError(
            f"TUNING needs validation data, but {experiment.task.name} has none: give the runs validation=0.1"
        )
    chosen = experiment.specification
    return replace(trial, optimizer=chosen.optimizer, lr=chosen.lr) if isinstance(chosen.optimizer, FromTask) else trial


def _checked(trials: list[Sequence[Specification]]) -> list[Sequence[Specification]]:
    """What a stage has returned for each method."""
    for own in trials:
        if not isinstance(own, list | tuple) or not own or not all(isinstance(one, Specification) for one in own):
            raise UserError(f"a stage of TUNING must return a list of at least one Specification, not {own!r:.60}")
        if len(own) != len(trials[0]):
            raise UserError(
                f"TUNING must give all methods the same number of trials, but {trials[0][0].strategy} has "
                f"{len(trials[0])} and {own[0].strategy} has {len(own)}"
            )
    return trials


def _results(trials: StudyPlan, out: Path, run: RunStudy) -> dict[Specification, RunView]:
    """Train the trials, and wait for those that other commands are working on."""
    while True:
        run(trials, out)
        folders = reading.find_runs(out)
        while any(RunFolder(folder).is_busy() for folder in folders):
            time.sleep(1)
        runs = [RunView.read(folder) for folder in folders]
        if all(one.status in ("finished", "failed") for one in runs):  # otherwise another command was stopped
            return dict(zip(trials.specifications, runs, strict=True))


def _outcome(trial: RunView) -> tuple[float | None, float | None]:
    """The seconds to the target, if the trial was to stop at one and has reached it, and its final score."""
    if not trial.finished:
        return None, None
    until = trial.specification["until"]
    key = trial.headline.validation_key if reading.is_validated(trial) else trial.headline.key
    return None if until is None else reading.seconds_to_target(trial, until), reading.final(trial, key)


def _cost(trial: RunView) -> tuple[float, float]:
    """Less is better: first the time to the target, then the score."""
    seconds, score = _outcome(trial)
    if score is None:
        return inf, inf
    return inf if seconds is None else seconds, -score if trial.headline.higher_is_better else score


def _names(methods: Sequence[Specification]) -> list[str]:
    """The strategy of each, and what distinguishes it from others with the same strategy."""
    names = []
    for method in methods:
        alike = [one for one in methods if one.strategy.name == method.strategy.name]
        options = _differences(alike)[alike.index(method)]
        names.append(f"{method.strategy.name} ({options})" if options else method.strategy.name)
    return names


def _differences(runs: Sequence[Specification]) -> list[str]:
    """The options of each run in which they differ: ``outer_lr 0.7, lr 0.01``. Other optimizers are only named."""
    options = [flatten(one.resolved().to_json()) for one in runs]
    differ = {key for own in options for key in own if any(other.get(key) != own[key] for other in options)}
    differ = {key for key in differ if key.rpartition(".")[0] not in differ}
    return [", ".join(f"{key.rpartition('.')[2]} {write(own[key])}" for key in own if key in differ) for own in options]
