"""``manyhands.advise``: the steps from a question to a recommendation."""

import timeit
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from manyhands import lab
from manyhands.advice.answer import FEW_STEPS, Answer
from manyhands.advice.budget import Budget, OutOfTime
from manyhands.advice.folder import Advice, AdviceFolder
from manyhands.advice.predict.predictor import check_profile
from manyhands.advice.question import Device, Question
from manyhands.advice.search import Search
from manyhands.advice.step import MeasuredStep, measure_step
from manyhands.advice.target import Curve
from manyhands.advice.throughput import ThroughputModel
from manyhands.advice.trials import Trial, TrialOutcome, Trials, signed
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.optim.optimizers import Optimizer
from manyhands.report import numbers
from manyhands.report.target import aim
from manyhands.strategies import Strategy
from manyhands.studies.networks import parse_network
from manyhands.studies.tuning import SEED
from manyhands.tasks.names import plain_name
from manyhands.tasks.partition import Partition
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.specification import Specification
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError
from manyhands.utils.system import terminal
from manyhands.utils.system.jupyter import interruptible

LEAST, AMPLE = 10, 35
"""how many trainings of one worker an advice costs: at least, and if it is not to hurry"""
PREPARATIONS = 2
"""what the starts of runs add to each of these, in preparations of a run that profile the task"""
FOR_THE_REPORT = 20
"""the same for the times at other bandwidths, and the page"""
OTHER_RATES = (1 / 8, 8, 1 / 64)
"""factors of the learning rate to try, if one worker learns nothing"""


def advise(
    task: Task | str,
    *,
    budget: str | float | Budget = "10min",
    workers: int | Sequence[int] = (1, 2, 4, 8),
    network: str = "1G",
    target: float | None = None,
    strategy: Strategy | str | Sequence[Strategy | str] = (),
    batch_size: int | Sequence[int] = (),
    profile: str | Path | None = None,
    strict: bool = False,
    per_host: int = 1,
    slow: Sequence[str] = (),
    partition: Partition | str = "iid",
    epochs: int | None = None,
    optimizer: Optimizer | str | None = None,
    lr: float | None = None,
    samples: int | None = None,
    augment: bool = False,
    precision: str = "fp32",
    kernels: str = "auto",
    seed: int = 0,
    out: Path | str | None = None,
    data_dir: Path | None = None,
    quiet: bool = False,
) -> Advice:
    """Find the fastest way to train a task on a network, as ``manyhands advise --budget`` does, with the same options.

    It measures the model's step, trains the most promising settings in simulation, and recommends one. All that takes
    at most about ``budget``: seconds, or a text such as ``10min``. ``target`` is the value of the task's first metric
    to reach on validation data. By default, it is a little below what one worker reaches in ``epochs``.

    The folder ``out``, by default ``runs/advise-TASK``, keeps all runs. The same call returns the same advice, or goes
    on after an interruption. A larger budget continues the search.

    Raises UserError, before anything is written, if the question is impossible. If the budget is too small, or nothing
    reaches the target, the advice says so, and its ``recommendation`` is None.
    """
    budget = budget if isinstance(budget, Budget) else Budget(budget)
    if not isinstance(task, Task | str):
        raise UserError(f"`task` must be a Task, or a name such as 'mine.py:task', not {task!r:.40}")
    kind = parse_network(str(network))
    device = Device(name=str(profile), profile=DeviceProfile.load(str(profile))) if profile else None
    options: dict[str, Any] = {
        "partition": partition,
        "optimizer": optimizer,
        "precision": precision,
        "kernels": kernels,
    }
    options |= {"augment": True} if augment else {}  # otherwise the model's recipe decides
    name = task if isinstance(task, str) else task.name
    base = Specification(task=name, epochs=epochs, lr=lr, samples=samples, seed=seed, **options)
    with terminal.silenced(quiet), terminal.bar("advising", budget.seconds, "s", lambda: budget.share):
        question = Question(
            task=load_task(task, data_dir, augment=base.augment) if isinstance(task, str) else task,
            name=task if isinstance(task, str) else "",
            data_dir=data_dir,
            base=base,
            network=kind,
            workers=accept("--workers", tuple[int, ...], workers),
            strategies=accept("--strategy", tuple[Strategy, ...], strategy),
            batch_sizes=accept("--batch-size", tuple[int, ...], batch_size),
            target=accept("--target", float | None, target),
            per_host=accept("--per-host", int, per_host),
            slow=accept("--slow", tuple[str, ...], slow),
        )
        terminal.warn([*question.alone.task.notes, *(check_profile(device.profile, name, strict) if device else ())])
        folder = AdviceFolder(Path(out or f"runs/advise-{plain_name(name)[-60:]}"), question, device)
        with interruptible(lambda _: "To continue, run the cell again."), folder.opened():
            return folder.publish(folder.answer_within(budget) or _answer(question, device, folder, budget))


def _answer(question: Question, device: Device | None, folder: AdviceFolder, budget: Budget) -> Json:
    step = measure_step(question.alone, budget, [setting.batch_size for setting in question.settings()])
    device = device or folder.measured_device(step.profile)
    throughput = ThroughputModel(question, device)
    costs = _Costs.of(question, step, budget)
    epochs = folder.epochs or costs.epochs(question, budget)
    eager = step.kernels == "torch"
    trials = Trials(question=question, device=device, folder=folder.study, budget=budget, epochs=epochs, eager=eager)
    answer = Answer(trials=trials, throughput=throughput, epochs=epochs)
    needed = budget.spent + AMPLE * costs.training(epochs)
    if not folder.epochs and budget.left < LEAST * costs.training(epochs if question.target is None else 1):
        return answer.too_expensive(needed, costs.epoch)

    folder.begin(answer.unfinished(), device)
    terminal.tell(f"{answer.step} Predicted {numbers.count(len(throughput.here), 'setting')}.")
    end = budget.seconds - min(FOR_THE_REPORT * costs.preparation, budget.seconds / 10)
    needed = max(needed, 2 * budget.seconds)
    try:
        first, outcome, curve = _train_alone(trials, epochs, end)
    except OutOfTime:
        return answer.out_of_time(needed)
    if outcome.scores and first.target is not None and outcome.scores[0][1] >= signed(question.metric, first.target):
        return answer.too_easy()
    if not (outcome.reached or curve.has_learned):
        return answer.learns_nothing(outcome, curve)
    search = _search(trials, throughput, first, outcome, curve)
    if question.target is None:
        search.tune_alone(end)
        with suppress(OutOfTime):  # the search finds that out too
            if harder := _with_tuned_rate(search, trials, curve, end):
                terminal.tell(f"That takes only {numbers.count(search.steps, 'step')}, so advise sets a harder target.")
                search, curve = _search(trials, throughput, *harder), harder[-1]
        answer = replace(answer, curve=curve)
    search.run(end)
    folder.write_study(search)
    return answer.after(search, needed)


def _search(trials: Trials, throughput: ThroughputModel, first: Trial, outcome: TrialOutcome, curve: Curve) -> Search:
    """The search of the shortlist, for the user's target or else for the target that the curve suggests."""
    question = trials.question
    if (target := first.target) is None:
        target, outcome = signed(question.metric, curve.target()), outcome.until(curve.target())
    terminal.tell(f"Tuning the shortlist for the simulated time to {aim(target, question.metric, 'validation')}:")
    return Search(
        train=trials.run,
        budget=trials.budget,
        paces=throughput.here,
        first=replace(first, target=target),
        reference=outcome,
        seed=question.base.seed,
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
