"""Trains the runs of an advice. They are ordinary runs, which are stopped as soon as they have told enough."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from manyhands.advice.searching.budget import Budget, OutOfTime
from manyhands.advice.searching.question import Device, Question, digest_of
from manyhands.advice.searching.settings import Setting
from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.folder import TUNING, RunFolder, free_path
from manyhands.runs.migrations import NewerFormatError
from manyhands.runs.reading import RunView
from manyhands.runs.targets import crossing
from manyhands.tasks.names import plain_name
from manyhands.trainer.callback import Callback, Row
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.files import changed_file
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.trainer import Trainer
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.measures import Measure
from manyhands.utils.terminal import terminal

FEW_TESTS = 64
"""test samples of a run: it must have some, but they select nothing"""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """A run, and when to give it up."""

    setting: Setting
    lr: float
    seed: int
    target: float | None
    spacing: int = 0
    """steps between evaluations; by default, they are dense at first"""
    final: bool = False
    """whether it is a finalist's, and so a run of the study itself"""
    most_seconds: float = inf
    """simulated"""
    most_samples: float = inf


@dataclass(frozen=True, kw_only=True)
class TrialOutcome:
    """What a trial has shown on the validation data."""

    scores: Sequence[tuple[float, float]] = ()
    """samples and score at each evaluation; higher is better, so a loss is negative"""
    reached: bool = False
    seconds: float = inf
    """simulated, until the target or else the last evaluation"""
    samples: float = inf
    error: str = ""
    folder: str = ""

    @property
    def best(self) -> float:
        return max((score for _, score in self.scores), default=-inf)

    def until(self, score: float) -> "TrialOutcome":
        """The part of the run up to a score that it has reached."""
        end = next(place for place, (_, own) in enumerate(self.scores) if own >= score)
        samples = self.scores[end][0]
        seconds = self.seconds * samples / self.samples
        return replace(self, scores=self.scores[: end + 1], reached=True, seconds=seconds, samples=samples)


def signed(metric: Measure, value: float) -> float:
    """A value of the metric as a score, of which higher is better, or the other way round."""
    return value if metric.higher_is_better else -value


class _Enough(Exception):
    """A run has told what it was started for."""


@dataclass(kw_only=True)
class Trials:
    """The runs in a folder. What is there is not trained again, and a run that was stopped too soon continues."""

    question: Question
    device: Device
    folder: Path
    budget: Budget
    epochs: int | None = None
    """of one worker, and so the length of a schedule; default: those of the question"""
    eager: bool = False
    """whether PyTorch computes. Runs must then not begin by compiling for a length that they will never have."""

    def specification(self, trial: Trial) -> Specification:
        """More workers need more epochs. With as many times more as there are workers, they can no longer win."""
        question, task = self.question, self.question.alone.task
        run = question.specification(trial.setting, self.device)
        total = question.alone.specification.total
        epochs = (self.epochs or total) if question.has_schedule else total * max(2, trial.setting.workers)
        return replace(
            run,
            lr=trial.lr,
            seed=trial.seed,
            epochs=epochs,
            until=trial.target,
            test_samples=min(FEW_TESTS, len(task.test)),
            evaluate_every=f"{trial.spacing}steps" if trial.spacing and run.strategy.unit == "epoch" else 1,
            evaluate_early=True,
            kernels="torch" if self.eager else run.kernels,
        )

    def run(self, trial: Trial, deadline: float) -> TrialOutcome:
        """Raises OutOfTime if the outcome is still open when so many seconds of the budget are spent."""
        try:
            experiment = self.question.preparations.prepare(self.specification(trial))
        except UserError as error:
            return TrialOutcome(error=str(error))
        watch = _TrialCallback(trial, self.question.metric, self.budget, deadline)
        fingerprint = self.question.fingerprint_of(experiment)
        folder = self._folder(trial, fingerprint)
        if not (folder.is_begun() and (outcome := watch.outcome(folder))):
            self.budget.check(deadline)
            self._train(experiment, fingerprint, folder, watch)
            if not (outcome := watch.outcome(folder)):
                raise OutOfTime
        return outcome

    def _folder(self, trial: Trial, fingerprint: Fingerprint) -> RunFolder:
        """The folder of a trial, whose name follows from the content of the run. One that is unusable stays."""
        run, digest = fingerprint.specification, digest_of(fingerprint)[:8] + self.device.profile.digest[:4]
        name = f"{plain_name(str(run.strategy))[:60]}-x{run.size}-seed{run.seed}-{digest}"
        return RunFolder(free_path((self.folder if trial.final else self.folder / TUNING) / name, _is_usable))

    def _train(
        self, experiment: Experiment, fingerprint: Fingerprint, folder: RunFolder, watch: "_TrialCallback"
    ) -> None:
        try:
            with terminal.silenced():  # a learning rate that is too large deserves no warning here
                Trainer(folder.path, observer=watch, fingerprint=fingerprint).run(experiment)
        except _Enough as reason:
            folder.update_run(status="stopped", error=f"advise stopped it {reason}")
        except OutOfTime:
            folder.update_run(status="stopped", error="the budget of advise was spent")
        except RunError:
            if not folder.has_diverged():  # other errors, such as a full disk, say nothing about a setting
                raise


def _is_usable(path: Path) -> bool:
    try:
        if not RunFolder(path).is_begun():
            return True
        run = RunView.read(path)
        return not (run.ignored or corrections_in_words(run.record) or changed_file(RunFolder(path)))
    except NewerFormatError:
        raise
    except UserError:
        return False


@dataclass
class _TrialCallback(Callback):
    """Observes the evaluations of a trial, and stops it."""

    trial: Trial
    metric: Measure
    budget: Budget
    deadline: float
    _reached_at: float = 0.0
    """epochs or rounds"""

    def on_evaluation(self, row: Row) -> None:
        if not self._reached_at and self._reaches(row):
            self._reached_at = row["completed"]
        if self._reached_at:
            # A finalist ends by itself, after an epoch, unless that would take it more than twice as long.
            if not self.trial.final or max(1, row["completed"]) > 2 * self._reached_at:
                raise _Enough("at the target")
        elif self._is_beyond(row):
            raise _Enough("at its limit")
        self.budget.check(self.deadline)

    on_early_evaluation = on_evaluation

    def _reaches(self, row: Json) -> bool:
        score, target = row.get(self.metric.validation_key), self.trial.target
        if score is None or target is None or row.get("unpaid") or not row["samples"]:
            return False
        return self.metric.is_reached(score, target)

    def _is_beyond(self, row: Json) -> bool:
        return bool(row["seconds"] >= self.trial.most_seconds or row["samples"] >= self.trial.most_samples)

    def outcome(self, folder: RunFolder) -> TrialOutcome | None:
        """None if it is still open. Later evaluations do not count, so it is the same however far the run has gone."""
        run, key = RunView.read(folder.path), self.metric.validation_key
        rows = run.evaluations
        ends = (place for place, row in enumerate(rows) if self._reaches(row) or self._is_beyond(row))
        if (end := next(ends, None)) is not None:
            rows = rows[: end + 1]
        elif run.outcome == "diverged":
            return TrialOutcome(error="the training diverged", folder=folder.path.name)
        elif not run.finished:
            return None
        seconds, samples, reached = rows[-1]["seconds"], rows[-1]["samples"], self._reaches(rows[-1])
        if reached and self.trial.target is not None and (found := crossing(run, self.trial.target)) and found.value:
            seconds, samples = found.value, samples * found.value / seconds
        scores = [(row["samples"], signed(self.metric, row[key])) for row in rows if row.get(key) is not None]
        return TrialOutcome(scores=scores, reached=reached, seconds=seconds, samples=samples, folder=folder.path.name)
