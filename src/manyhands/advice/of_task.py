"""Advice for a task: the steps of a search, from measuring its model to the answer."""

import timeit
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from manyhands import lab
from manyhands.advice.folder import Advice, AdviceFolder, default_folder, publish
from manyhands.advice.of_script import advise_script
from manyhands.advice.options import AdviceOptions
from manyhands.advice.plan.tracing import model_of_task
from manyhands.advice.predict.predictor import check_profile
from manyhands.advice.resources import Resources
from manyhands.advice.script import Script
from manyhands.advice.searching.answer import FEW_STEPS, Answer
from manyhands.advice.searching.budget import Budget, OutOfTime
from manyhands.advice.searching.question import Question
from manyhands.advice.searching.search import Search
from manyhands.advice.searching.target import Curve
from manyhands.advice.searching.throughput import ThroughputModel
from manyhands.advice.searching.trials import Trial, TrialOutcome, Trials, signed
from manyhands.advice.size import advise_if_too_large, as_model
from manyhands.advice.step import MeasuredStep
from manyhands.report import numbers
from manyhands.report.results.target import aim
from manyhands.scripts.distribute.start.suitability import obstacle
from manyhands.strategies import Strategy
from manyhands.studies.tuning import SEED
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.fingerprint import Findings
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.utils.config.json_files import Json
from manyhands.utils.terminal import terminal
from manyhands.utils.terminal.jupyter import interruptible

LEAST, AMPLE = 10, 35
"""how many trainings of one worker an advice costs: at least, and if it is not to hurry"""
PREPARATIONS = 2
"""what the starts of runs add to each of these, in preparations of a run that profile the task"""
FOR_THE_REPORT = 60
"""the same for the times at other bandwidths, and the page"""
OTHER_RATES = (1 / 8, 8, 1 / 64)
"""factors of the learning rate to try, if one worker learns nothing"""
TRIAL_COST = 2
"""how many times as long as one worker's steps a trial takes: it also evaluates, and more workers need more samples"""
MEASUREMENTS = 8
"""of the step, at most, spread over the budget"""


def advise_task(
    task: Task | str,
    options: AdviceOptions,
    resources: Resources,
    strategies: Sequence[Strategy],
    budget: Budget,
    *,
    out: Path | None,
    data_dir: Path | None,
) -> Advice:
    """Search within the budget, or answer as for a model if the task is too large for that."""
    name = task if isinstance(task, str) else task.name
    stated: dict[str, Any] = {"augment": True} if options.augment else {}  # otherwise the model's recipe decides
    base = Specification(
        task=name,
        epochs=options.epochs,
        lr=options.lr,
        samples=options.samples,
        seed=options.seed,
        partition=options.partition,
        optimizer=options.optimizer,
        precision=options.precision,
        kernels="torch" if options.is_eager else "auto",
        **stated,
    )
    loaded = load_task(task, data_dir, augment=base.augment) if isinstance(task, str) else task
    path, device = out or default_folder(name), resources.device
    findings = Findings(loaded, CodeSnapshot(path))
    if content := advise_if_too_large(loaded, options, resources, strategies, epochs=LEAST, seconds=budget.seconds):
        return publish(path, content)
    with findings.snapshot.running(), terminal.bar("advising", budget.seconds, "s", lambda: budget.share):
        question = Question(
            task=loaded,
            name=task if isinstance(task, str) else "",
            data_dir=data_dir,
            base=base,
            network=resources.network,
            workers=resources.counts,
            strategies=tuple(strategies),
            batch_sizes=options.batch_size,
            target=options.target,
            per_host=resources.per_host,
            slow=resources.slow,
            findings=findings,
        )
        misfits = check_profile(device.profile, name, options.strict) if device else []
        terminal.warn([*question.alone.task.notes, *misfits])
        folder = AdviceFolder(path, question, device)
        with interruptible(lambda _: "To continue, run the cell again."), folder.opened():
            stored = folder.answer_within(budget, options.steps)
            return folder.publish(stored or _answer(question, options, resources, folder, budget))


def _answer(
    question: Question, options: AdviceOptions, resources: Resources, folder: AdviceFolder, budget: Budget
) -> Json:
    sizes, workers = [setting.batch_size for setting in question.settings()], resources.size
    step = MeasuredStep(question.alone, budget, sizes, workers)
    costs = _Costs.of(question, step, budget)
    epochs = folder.epochs or costs.epochs(question, budget)
    is_eager = step.kernels == "torch"
    script_step = train_step = None
    if not (device := resources.device):
        in_script = question.preparations.prepare(replace(question.alone.specification, kernels="torch"))
        script_step, train_step = MeasuredStep(in_script, budget, sizes, workers, in_script=True), step
        device = folder.measured_device(script_step.profile)
    throughput = ThroughputModel(question, device)
    trials = Trials(question=question, device=device, folder=folder.study, budget=budget, epochs=epochs, eager=is_eager)
    answer = Answer(
        trials=trials,
        throughput=throughput,
        epochs=epochs,
        script_step=script_step,
        train_step=train_step,
        steps=options.steps,
    )
    needed = budget.spent + AMPLE * costs.training(epochs)
    if not folder.epochs and budget.left < LEAST * costs.training(epochs if question.target is None else 1):
        return answer.too_expensive(needed, _without_training(answer, options, resources))

    folder.begin(answer.unfinished(), device)
    terminal.tell(f"{answer.step} Predicted {numbers.count(len(throughput.here), 'setting')}.")
    end = budget.seconds - min(FOR_THE_REPORT * costs.preparation, budget.seconds / 10)
    needed = max(needed, 2 * budget.seconds)
    train = _Measuring(trials, [measured for measured in (script_step, train_step) if measured])
    try:
        first, outcome, curve = _train_alone(trials, epochs, end)
    except OutOfTime:
        return answer.out_of_time(needed)
    if outcome.scores and first.target is not None and outcome.scores[0][1] >= signed(question.metric, first.target):
        return answer.too_easy()
    if not (outcome.reached or curve.has_learned):
        return answer.learns_nothing(outcome, curve)
    search_for = partial(_search, train, throughput, TRIAL_COST * step.sample_cost)
    search = search_for(first, outcome, curve)
    if question.target is None:
        search.tune_alone(end)
        with suppress(OutOfTime):  # the search finds that out too
            if harder := _with_tuned_rate(search, trials, curve, end):
                terminal.tell(f"That takes only {numbers.count(search.steps, 'step')}, so advise sets a harder target.")
                search, curve = search_for(*harder), harder[-1]
        answer = replace(answer, curve=curve)
    search.run(end)
    folder.write_study(search)
    return answer.after(search, needed)


def _without_training(answer: Answer, options: AdviceOptions, resources: Resources) -> Json:
    """The answer as for a script with the measured step, or as for a model if the user has named a device."""
    question = answer.trials.question
    strategies = [strategy for strategy in question.strategies if not obstacle(strategy)]
    if not answer.script_step:
        return as_model(question.task, model_of_task(question.task), options, resources, strategies)
    script = Script.of_task(question.alone, answer.script_step)
    return advise_script(script, replace(options, batch_size=(question.single.batch_size,)), resources, strategies)


@dataclass(eq=False)
class _Measuring:
    """Runs trials, and between them measures the steps again, at moments that are spread over the budget."""

    trials: Trials
    steps: Sequence[MeasuredStep]
    _due: float = 0.0

    def run(self, trial: Trial, deadline: float) -> TrialOutcome:
        budget = self.trials.budget
        if self.steps and self._due <= budget.spent < deadline:
            for step in self.steps:
                step.measure_again()
            self._due = budget.spent + budget.seconds / MEASUREMENTS
        return self.trials.run(trial, deadline)


def _search(
    train: _Measuring,
    throughput: ThroughputModel,
    sample_cost: float,
    first: Trial,
    outcome: TrialOutcome,
    curve: Curve,
) -> Search:
    """The search of the shortlist, for the user's target or else for the target that the curve suggests."""
    question = train.trials.question
    if (target := first.target) is None:
        target, outcome = signed(question.metric, curve.target()), outcome.until(curve.target())
    terminal.tell(f"Tuning the shortlist for the simulated time to {aim(target, question.metric, 'validation')}:")
    return Search(
        train=train.run,
        budget=train.trials.budget,
        paces=throughput.here,
        first=replace(first, target=target),
        reference=outcome,
        seed=question.base.seed,
        sample_cost=sample_cost,
        tell=terminal.tell,
    )


def _with_tuned_rate(
    search: Search, trials: Trials, curve: Curve, end: float
) -> tuple[Trial, TrialOutcome, Curve] | None:
    """One worker's run with its tuned rate, if that has made the target trivial and gives a harder one.

    Within a few steps, luck decides which setting is first.
    """
    if not search.single or search.steps >= FEW_STEPS or search.single.lr == search.first.lr:
        return None
    trial = replace(search.first, lr=search.single.lr, target=None)
    outcome = trials.run(trial, end)
    tuned = replace(curve, scores=outcome.scores)
    return (trial, outcome, tuned) if tuned.has_learned and tuned.target() > curve.target() else None


def _train_alone(trials: Trials, epochs: int, end: float) -> tuple[Trial, TrialOutcome, Curve]:
    """One worker's run with the task's learning rate or, if it learns nothing with that, with another.

    If the first takes half of the time, no comparison can follow.
    """
    question = trials.question
    runs: list[tuple[Trial, TrialOutcome, Curve]] = []
    for factor in (1, *OTHER_RATES):
        trial = Trial(
            setting=question.single,
            lr=factor * question.alone.specification.chosen_lr,
            seed=question.base.seed + SEED,
            target=question.target,
            most_samples=epochs * question.samples,
        )
        outcome = trials.run(trial, end if runs else (trials.budget.spent + end) / 2)
        runs.append((trial, outcome, curve := Curve.of(outcome.scores, question.alone.task)))
        if outcome.reached or curve.has_learned:
            return runs[-1]
    return max(runs, key=lambda run: run[1].best)


@dataclass(frozen=True, kw_only=True)
class _Costs:
    """What an epoch and the preparation of a run cost, in seconds of the budget."""

    epoch: float
    preparation: float

    @classmethod
    def of(cls, question: Question, step: MeasuredStep, budget: Budget) -> "_Costs":
        """A single preparation may meet a pause of the garbage collector, which is long unless the model is slow."""
        prepare = partial(lab.prepare, question.alone.specification, question.task)
        is_slow = step.sample_cost * question.single.batch_size > 1
        times = timeit.repeat(prepare, timer=lambda: budget.spent, number=1, repeat=1 if is_slow else 2)
        return cls(epoch=step.sample_cost * question.samples, preparation=min(times))

    def training(self, epochs: int) -> float:
        return epochs * self.epoch + PREPARATIONS * self.preparation

    def epochs(self, question: Question, budget: Budget) -> int:
        """The epochs for one worker: as many as the budget allows, if the user has set neither them nor a target."""
        most = question.alone.specification.total
        if question.base.epochs or question.target is not None:
            return most
        return max(1, int(min(most, budget.left / (AMPLE * self.epoch) if self.epoch else inf)))
