"""A run that grows: it goes on to more epochs or rounds, as if it had had this length from its start.

Its state must be that of the longer run at the same point. So `Growth.of` compares what both lengths do in the past,
and takes a checkpoint from before the first step that knew of the end.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from manyhands.learner.lightning import trainer_of
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.nodes.guards.watched_plan import MET_END, READ_LENGTH
from manyhands.optim.schedule import TrainingPlan
from manyhands.runs.folder import HISTORY, RunFolder
from manyhands.runs.shorter import remove_results
from manyhands.trainer.backend import backend_of
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.results.recorder import Recorder
from manyhands.trainer.results.run_record import changed_options, describe_longer_run
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.stored_task import with_stored_overrides
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.paging import paged

PROBED_EPOCHS = 8
"""of the past, at most, in which the steps of a LightningModule are compared"""


def refusal(folder: RunFolder, longer: Specification, reason: str) -> UserError:
    """Return the error for a run that cannot grow. ``reason`` follows the word "because"."""
    advice = f": choose another --out, and add --pretrained {folder.path} to start from its weights"
    if folder.has_diverged():
        advice = ": it has diverged, so choose another --out"
    elif not folder.is_finished():
        advice = f": finish it with --resume {folder.path} and go on with --pretrained, or choose another --out"
    return UserError(f"{folder.path} cannot go on to {length_in_words(longer)}, because {reason}", advice=advice)


def length_in_words(specification: Specification) -> str:
    """Return a text such as ``5 rounds``."""
    total, unit = specification.total, specification.strategy.unit
    return f"1 {unit}" if total == 1 else f"{total} {unit}s"


def with_stored_length(specification: Specification, stored: Json) -> Specification | None:
    """Return the specification of a run whose ``stored`` options differ only in the length; otherwise None."""
    changed = changed_options(stored, specification.to_json())
    if not changed or {*changed} - {"--epochs", "--rounds"}:
        return None
    other = replace(specification, epochs=stored.get("epochs"), rounds=stored.get("rounds"))
    return other if other.strategy.unit == specification.strategy.unit else None


@dataclass(frozen=True, kw_only=True)
class Growth:
    """How a stored run becomes a longer one."""

    shorter: Experiment
    longer: Experiment
    checkpoint: int | None
    """the epochs or rounds of the checkpoint from which it goes on; None if it repeats its only evaluation period"""

    @classmethod
    def of(cls, folder: RunFolder, prepared: Experiment, options: Json) -> Self | None:
        """Check a run that may be a shorter one of this experiment. Raises UserError if it is, but cannot grow.

        ``options``: see `StoredRun.options_for`. Returns None if its length is the same, or if it has made no progress.
        """
        record = folder.read_run()
        shorter = with_stored_length(prepared.specification, options)
        if not (shorter and (folder.is_finished() or folder.has_progress())):
            return None
        if shorter.total >= prepared.specification.total:  # another command has let it grow meanwhile
            raise UserError(f"{folder.path} has {length_in_words(shorter)} already: choose another --out")
        longer = with_stored_overrides(prepared, record)
        past = _Past(folder, replace(longer, specification=shorter), longer)
        if reason := next(past.objections(), ""):
            raise refusal(folder, longer.specification, reason)
        return cls(shorter=past.shorter, longer=longer, checkpoint=past.shared_checkpoint)

    def apply(self, folder: RunFolder) -> None:
        """Turn the run in the folder into the longer one, stopped at the checkpoint. This deletes its results."""
        growing = {"before": self.shorter.plan.total, "after": self.longer.plan.total, "checkpoint": self.checkpoint}
        record = describe_longer_run(folder.read_run(), self.shorter, self.longer)
        folder.write_json("run.json", record | {"growing": growing})
        complete_growth(folder)

    def __str__(self) -> str:
        length = length_in_words(self.longer.specification)
        if not self.checkpoint:
            return f"begins again for {length}, because it has no checkpoint from before its last steps"
        return f"continues from {self.longer.specification.strategy.unit} {self.checkpoint} to {length}"


def complete_growth(folder: RunFolder) -> None:
    """Make the files fit a ``run.json`` that has just got a new length. After a crash, this can be repeated."""
    record = folder.read_run()
    if not (growing := record.pop("growing", None)):
        return
    remove_results(folder)
    last = growing["checkpoint"]
    folder.remove(path for path in folder.checkpoints() if last is None or int(path.name) > last)
    if last is None:
        folder.cut_rows(HISTORY, 0)
    for state, tensors in list(folder.read_checkpoints()):
        cluster = state["cluster"] | {"grown_to": growing["after"]}
        if cluster != state["cluster"]:
            nodes = {rank: _rescaled(numbers, growing) for rank, numbers in state["nodes"].items()}
            folder.replace_state(tensors.parent, state | {"nodes": nodes, "cluster": cluster})
    folder.write_json("run.json", record)


def _rescaled(numbers: Json, growing: Json) -> Json:
    """Return the saved numbers of a node as the longer run has them."""
    done = round(numbers["progress"] * growing["before"], 9)  # a whole number must stay one
    rescaled = numbers | {"progress": done / growing["after"]}
    if "over" in numbers:  # migrations know the first release by its absence
        rescaled["over"] = False
    return rescaled


class _Past:
    """What a stored run has done so far, compared with what a longer run would have done."""

    def __init__(self, folder: RunFolder, shorter: Experiment, longer: Experiment) -> None:
        self.shorter, self._longer, self._specification = shorter, longer, shorter.specification
        self._is_finished, self._record, history = folder.is_finished(), folder.read_run(), folder.read_history()
        self._checkpoints = [state for state, _ in folder.read_checkpoints() if state["rows"] <= len(history)]
        """the newest first"""
        self._done: int = folder.read_last_row()["completed"]
        if self._checkpoints and not self._is_finished:
            self._done = self._checkpoints[0]["completed"]
        self._recorder = Recorder(folder, self._specification, shorter.task.epoch_length)
        self._recorder.read_validations()

    def objections(self) -> Iterator[str]:
        """Yield the reasons why the run cannot grow."""
        specification, task = self._specification, self.shorter.task
        strategy = specification.strategy
        if reason := backend_of(specification.cluster).why_runs_cannot_grow:
            yield reason
        if strategy.evaluates_while_training:
            yield f"{strategy.name} is asynchronous, and a checkpoint lacks the work that is under way"
        if privacy := record_privacy(specification):
            yield f"the noise of {privacy} depends on the length"
        if task.acting and not task.acting.saves_environments:
            yield "its environments cannot save their state"
        if "replay_of" in self._record:
            yield "it is the replay of a real run"
        if not self._checkpoints or self._checkpoints[0]["completed"] != self._done:
            yield "its last checkpoint is missing or damaged"
        yield from self._other_rates()
        if runs_own_code(strategy):
            yield from self._reads_of_own_code()
        if trainer_of(self.shorter.architecture.meta_module) and not self._has_same_steps():
            yield "the steps of its LightningModule depend on the length"
        if self.shared_checkpoint is None and self._done > specification.evaluation_period:
            before_last = (self._done - specification.evaluation_period) * self.shorter.plan.steps_per_epoch
            if self._settled_steps < before_last or any(map(_has_met_end, self._checkpoints[1:])):
                yield f"{strategy.name} plans its steps by the length"
            yield "the checkpoint from before its last steps is missing or damaged"

    # ---- the checkpoint

    @property
    def shared_checkpoint(self) -> int | None:
        """The epochs or rounds of the newest checkpoint that the longer run has too, and goes on from."""
        return next((state["completed"] for state in self._checkpoints if self._is_shared(state)), None)

    def _is_shared(self, state: Json) -> bool:
        completed, nodes = state["completed"], state["nodes"].values()
        steps = self._steps_at(state)
        if steps > self._settled_steps or _has_met_end(state):
            return False
        if completed == self._specification.total and not self._longer.specification.evaluates_after(completed):
            return False
        is_last = any(numbers.get("over") for numbers in nodes) or (self._is_finished and completed == self._done)
        return not (is_last and self._may_end_there(completed))

    def _may_end_there(self, completed: int) -> bool:
        """Whether the longer run may stop where this one has. It then repeats that evaluation, to write its results."""
        has_reached = self._specification.until is not None and self._record.get("reached") is not False
        return completed < self._specification.total or has_reached or self._recorder.has_lost_patience()

    def _steps_at(self, state: Json) -> int:
        begun: int = max(numbers.get("begun", 0) for numbers in state["nodes"].values())
        return int(state["completed"]) * self.shorter.plan.steps_per_epoch + begun

    @property
    def _settled_steps(self) -> int:
        return traits_of(self._specification.strategy).settled_steps(self.shorter.plan)

    # ---- what may depend on the length

    def _other_rates(self) -> Iterator[str]:
        """Yield what would have given the longer run another learning rate in the past."""
        before, after = self.shorter.plan, self._longer.plan
        steps = self._steps_at(self._checkpoints[0])
        stride = before.steps_per_epoch if self._specification.strategy.unit == "round" else 1
        past = range(0, steps, stride)
        if not _have_same_rates(replace(before, warm_up=0), replace(after, warm_up=0), past):
            yield f"the learning rate of --schedule {before.schedule} depends on the length"
        if before.warm_up and not _have_same_rates(before, after, past):
            yield f"its --warm-up {self._specification.warm_up:g} was cut to its length"

        with paged(self.shorter.architecture.pages):
            first, second = self.shorter.optimizer, self._longer.optimizer
        if isinstance(first, TorchOptimizer) and isinstance(second, TorchOptimizer):
            epochs, scores = -(-steps // before.steps_per_epoch), self._recorder.scores(self.shorter.follows)
            if not first.flat.scheduled.agrees_with(second.flat.scheduled, epochs, scores):
                yield "the task's scheduler depends on the length"

    def _reads_of_own_code(self) -> Iterator[str]:
        name = self._specification.strategy.name
        reads = [numbers.get(READ_LENGTH) for numbers in self._checkpoints[0]["nodes"].values()]
        if None in reads:
            yield f"an earlier version of manyhands did not record whether {name} reads the length"
        if any(reads):
            yield f"{name} reads the length of the run, in node.plan or node.progress, or calls a strategy that does"

    def _has_same_steps(self) -> bool:
        """Whether a model that knows the length has the same losses with both, for a few batches of the past."""
        epochs = np.unique(np.linspace(0, max(0, self._done - 1), PROBED_EPOCHS).round()).astype(int).tolist()
        return np.array_equal(_losses(self.shorter, epochs), _losses(self._longer, epochs), equal_nan=True)


def _has_met_end(state: Json) -> bool:
    return any(numbers.get(MET_END) for numbers in state["nodes"].values())


def _have_same_rates(first: TrainingPlan, second: TrainingPlan, steps: range) -> bool:
    """Compare the rates in float32, as the weights get them: a warm-up rounds differently for each length."""
    return all(
        np.float32(first.lr_at(step / first.steps)) == np.float32(second.lr_at(step / second.steps)) for step in steps
    )


def _losses(experiment: Experiment, epochs: list[int]) -> list[float]:
    """Return the loss of the initial weights on a batch in each of these epochs, and on some test samples."""
    runtime = Runtime(experiment)
    learner = runtime.make_learner()
    node, weights = runtime.make_nodes(learner)(0), learner.initial_weights
    batches = [replace(node.next_batch(), epoch=epoch) for epoch in epochs]
    losses = [float(learner.gradient(weights.clone(), batch, node.rank)[1]) for batch in batches]
    tested = runtime.task.test.first(min(len(runtime.task.test), experiment.specification.batch_size))
    return [*losses, learner.evaluate(weights, tested, measured=False).loss or 0.0]
