"""Chooses the settings of each method of a study: on validation data, and with another seed."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, count
from math import inf
from pathlib import Path

from manyhands.optim.optimizers import FromTask
from manyhands.report.results.status import outcomes
from manyhands.runs import reading
from manyhands.runs.client_models import forget_clients
from manyhands.runs.folder import TUNING, RunFolder
from manyhands.runs.format import TrialRecord
from manyhands.runs.reading import RunView, StudyView
from manyhands.runs.targets import crossing
from manyhands.studies.grid import ScoredOn, StudyPlan, Tuning, differences, distinct, with_seeds
from manyhands.tasks.metrics import require_direction
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError

SEED = 100
"""of the trials; if the study uses it too, the next free one"""
RunStudy = Callable[[StudyPlan, Path], object]
Stage = Callable[[Specification], Sequence[Specification]]
Prepare = Callable[[Specification], Experiment]


def tune(study: StudyPlan, out: Path, run: RunStudy, tell: Callable[[str], None], prepare: Prepare) -> StudyPlan:
    """The study with the best settings of each method, and with its trials; unchanged if it has no tuning.

    A method is a group of runs that differ only in their seed. If the study has a target, trials stop there and the
    fastest wins, because the report ranks by this time. The trials are a study of their own, in a folder inside
    ``out``, so they continue after an interruption. Raises UserError, before anything is trained, if methods get
    different numbers of trials from its stages, and RunError if all trials of a method fail.

    The folder keeps the target with which its tuning began, so a new one repeats no trial, and changes no winner.
    Trials that lose give up their checkpoints and clients' models, unless they had finished before this call.
    """
    if not study.tuning:
        return study
    RunFolder(out).is_begun("study")
    study = replace(study, specifications=_validated(study.specifications, study.tuning, prepare, tell))
    assert study.tuning
    seed = next(seed for seed in count(SEED) if all(one.seed != seed for one in study.specifications))
    methods = with_seeds(study.specifications, [seed])
    earlier = _earlier_trials(out / TUNING)
    stored = {file.parent.name for file in out.glob(f"{TUNING}/*/run.json") if RunFolder(file.parent).is_finished()}
    tuning, target = study.tuning.after(earlier), _target_of_trials(study, earlier, tell)
    best = {method: _first_trial(method, tuning.task, target, prepare) for method in methods}
    if tuning.has_equal_budgets:
        _check_budgets(list(best.values()), tuning)
    scored_on: ScoredOn = "validation as test" if study.tuning.task else "validation"
    tried: dict[Specification, tuple[Specification, ...]] = dict.fromkeys(methods, ())
    results: dict[Specification, RunView] = {}
    for number, stage in enumerate(tuning.stages, 1):
        proposed = _checked([stage(best[method]) for method in methods], tuning)
        for method, new in zip(methods, proposed, strict=True):
            tried[method] = distinct([*tried[method], *(one.resolved() for one in new)])
        part = f", stage {number} of {len(study.tuning.stages)}" if len(study.tuning.stages) > 1 else ""
        fewest, most = min(map(len, proposed)), max(map(len, proposed))
        counts = f"{fewest} to {most}" if fewest < most else most
        tell(f"tuning{part}: trials per method: {counts}, on validation data, with seed {seed}")
        specifications = distinct(list(chain(*tried.values())))
        trials = StudyPlan(name=f"{study.name}: tuning", specifications=specifications, scored_on=scored_on)
        results = _results(trials, out / TUNING, run)
        best = {method: min(tried[method], key=lambda one: _cost(results[one])) for method in methods}
        for loser in results.keys() - best.values():
            if results[loser].folder.name not in stored:
                forget_clients(RunFolder(results[loser].folder))
    records = []
    for method, name in zip(methods, _names(methods), strict=True):
        if not (result := results[best[method]]).finished:
            raise RunError(f"all trials of {name} failed, the first with: {result.record.get('error')}")
        failures = "".join(
            f"; {number} of {len(tried[method])} trials {outcome}"
            for outcome, number in outcomes(results[trial] for trial in tried[method]).items()
        )
        for trial, settings in zip(tried[method], differences(tried[method]), strict=True):
            seconds, score = _outcome(results[trial])
            chosen = trial == best[method]
            if chosen:
                why = "was best on validation data" if seconds is None else "reached the target first"
                tell(f"{name}: {settings or 'the only trial'} {why}{_at_the_edge(trial, tried[method])}{failures}")
            record = TrialRecord(method=name, settings=settings, score=score, seconds_to_target=seconds, chosen=chosen)
            if not results[trial].finished:
                record["outcome"] = results[trial].outcome
            records.append(record)
    runs = [
        replace(best[replace(one, seed=seed)], task=one.task, until=one.until, seed=one.seed)
        for one in study.specifications
    ]
    return replace(study, specifications=distinct(runs), tuning=None, trials=tuple(records))


def _earlier_trials(folder: Path) -> list[Json]:
    """The specifications of the trials that a folder has, after those that were last planned in it."""
    specifications = []
    with suppress(UserError):
        specifications += [series["specification"] for series in StudyView.read(folder).record.get("series", ())]
    for file in sorted(folder.glob("*/run.json"), key=lambda file: -file.stat().st_mtime_ns):
        with suppress(UserError):  # the study of the trials reports damaged ones
            specifications.append(RunFolder(file.parent).read_run()["specification"])
    return specifications


def _target_of_trials(study: StudyPlan, earlier: Sequence[Json], tell: Callable[[str], None]) -> float | None:
    """The target at which trials stop, unless their method has its own: that of any earlier trials."""
    own_targets = {run.until for run in study.specifications}
    targets = [trial.get("until") for trial in earlier if trial.get("until") not in own_targets - {None}]
    if None not in own_targets or not targets or targets[0] == study.target:
        return study.target
    goal = "the final score" if targets[0] is None else f"the time to {targets[0]:g}"
    tell(f"the methods stay tuned for {goal}; to tune them anew, choose another folder")
    target: float | None = targets[0]
    return target


def _validated(
    runs: Sequence[Specification], tuning: Tuning, prepare: Prepare, tell: Callable[[str], None]
) -> tuple[Specification, ...]:
    """The runs, of which those without validation data hold some out, if the tuning says how many."""
    if tuning.task or tuning.validation is None:
        return tuple(runs)
    of_tasks = {run.task: run for run in runs if run.validation is None}
    tasks = {name: prepare(run).task for name, run in of_tasks.items()}
    if acting := [name for name, task in tasks.items() if task.acting]:
        raise UserError(
            f"--tune needs validation data, but the workers of {acting[0]} make their own data: compare several values "
            "without --tune, and then run the best with other seeds"
        )
    without = {name for name, task in tasks.items() if task.validation is None}
    if without:
        tell(f"all runs hold out {100 * tuning.validation:g} % of the training samples as validation data")
    return distinct(
        [replace(run, validation=run.validation or tuning.validation) if run.task in without else run for run in runs]
    )


def _check_budgets(firsts: Sequence[Specification], tuning: Tuning) -> None:
    """Go through all stages without training, as if some trial of each had won; see `_checked`."""
    proposed: list[Sequence[Specification]] = [[first] for first in firsts]
    for stage in tuning.stages:
        proposed = _checked([_after_any(stage, trials) for trials in proposed], tuning)
        proposed = [[one.resolved() for one in trials] for trials in proposed]


def _after_any(stage: Stage, trials: Sequence[Specification]) -> Sequence[Specification]:
    """What a stage proposes after one of the trials. It may be impossible after an extreme one, which will not win."""
    for trial in trials[:-1]:
        with suppress(UserError):
            return stage(trial)
    return stage(trials[-1])


def _at_the_edge(best: Specification, trials: Sequence[Specification]) -> str:
    """A remark if a better learning rate may lie beyond those that were tried."""
    rates = sorted({one.chosen_lr for one in trials if one.chosen_optimizer.name == best.chosen_optimizer.name})
    if len(rates) < 2 or best.chosen_lr not in (rates[0], rates[-1]):
        return ""
    return f"; no {'smaller' if best.chosen_lr == rates[0] else 'larger'} rate was tried"


def _model_of(experiment: Experiment) -> tuple[object, str]:
    """What tells models apart: their tensors and their layers."""
    return experiment.layout.to_json(), repr(experiment.architecture.meta_module)


def _first_trial(method: Specification, task: str, target: float | None, prepare: Prepare) -> Specification:
    """What the first stage gets. Raises UserError if the test set, or another model, would choose the settings."""
    trial = replace(method, task=task or method.task, until=target if method.until is None else method.until)
    experiment = prepare(trial)
    if not task and experiment.task.validation is None:
        raise UserError(
            f"TUNING needs validation data, but {experiment.task.name} has none: give the runs validation=0.1"
        )
    if task and _model_of(experiment) != _model_of(prepare(method)):
        raise UserError(
            f"TUNING would choose the settings of {method.task} with another model, that of {task}: "
            "use the same model, or remove task= and give the runs validation=0.1"
        )
    require_direction(experiment.task.metrics[0])
    chosen = experiment.specification
    if isinstance(chosen.optimizer, FromTask):
        return replace(trial, optimizer=chosen.optimizer, lr=chosen.lr)
    return replace(trial, optimizer=chosen.optimizer) if experiment.task.optimizer else trial


def _checked(trials: list[Sequence[Specification]], tuning: Tuning) -> list[Sequence[Specification]]:
    """What a stage has returned for each method."""
    for own in trials:
        if not isinstance(own, list | tuple) or not own or not all(isinstance(one, Specification) for one in own):
            raise UserError(f"a stage of TUNING must return a list of at least one Specification, not {own!r:.60}")
        if tuning.has_equal_budgets and len(own) != len(trials[0]):
            raise UserError(
                f"TUNING must give all methods the same number of trials, but {trials[0][0].strategy} has "
                f"{len(trials[0])} and {own[0].strategy} has {len(own)}: let a method without the option try more "
                "learning rates instead"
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
        was_killed = any(one.record.get("error") == reading.KILLED for one in runs)
        if not was_killed and all(one.status in ("finished", "failed") for one in runs):  # or a command was stopped
            return dict(zip(trials.specifications, runs, strict=True))


def _outcome(trial: RunView) -> tuple[float | None, float | None]:
    """The seconds to the target, if the trial was to stop at one and has reached it, and its final score."""
    if not trial.finished:
        return None, None
    until = trial.specification["until"]
    key = trial.headline.validation_key if reading.is_validated(trial) else trial.headline.key
    time = None if until is None else crossing(trial, until)
    return None if time is None else time.value or time.high, reading.final(trial, key)


def _cost(trial: RunView) -> tuple[float, float, float]:
    """Less is better: first the time to the target, then the score, and then the loss, because accuracies tie."""
    seconds, score = _outcome(trial)
    if score is None:
        return inf, inf, 0.0 if trial.finished else inf
    loss = reading.final(trial, "validation_loss" if reading.is_validated(trial) else "test_loss")
    time_cost = inf if seconds is None else seconds
    score_cost = -score if trial.headline.higher_is_better else score
    return time_cost, score_cost, loss or 0.0


def _names(methods: Sequence[Specification]) -> list[str]:
    """The strategy of each, and what distinguishes it from others with the same strategy."""
    names = []
    for method in methods:
        alike = [one for one in methods if one.strategy.name == method.strategy.name]
        options = differences(alike)[alike.index(method)]
        names.append(f"{method.strategy.name} ({options})" if options else method.strategy.name)
    return names
