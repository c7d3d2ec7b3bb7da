"""Evaluations within epochs, from which the time to a target is measured.

Nobody waits for them. A coordinator that has taken a *marked* step gives a snapshot of its weights, and goes on. When
all coordinators have given theirs, the mean is evaluated, and gets the time of the last of them. So these evaluations
change no weight and no simulated time. They have no checkpoint, and cannot end the training.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple, Self

from torch import Tensor

from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.node import Node
from manyhands.runs.targets import TOLERANCE
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.json_files import Json
from manyhands.utils.pytorch.paging import windows

GROWTH = 1.15
"""of the steps from one evaluation to the next, so that a time is known to less than a fifth"""
EVERY_STEP = 64
"""first steps that are all evaluated if that is very cheap; at first, single steps change the result by much"""
CHEAP = 10**10
"""test samples times weights that early evaluations may always have if there is a target: a few seconds on one core"""
AFFORDABLE = 1.5
"""test samples that they may have for each training sample, if there is a target. One takes a third of the time"""
WITHOUT_TARGET = 0.5
"""the most test samples for each training sample without a target: less than a fifth of the training's computing"""
HELD_BYTES = 2**28
"""the most snapshots that a node keeps until the end of an epoch"""


def marked_steps(experiment: Experiment, *, held: bool = False) -> Sequence[int]:
    """The steps, counted from the start of the run, after which it is evaluated even if they do not end an epoch.

    By default they are dense at first, and as dense as is affordable; a run with a target or in a comparison affords
    more. ``held``: whether nodes keep their snapshots until the epoch ends, and then wait while one evaluates all.
    """
    steps = _wanted_steps(experiment, held)
    exchanges = traits_of(experiment.specification.strategy).exchanges(experiment.plan)
    if exchanges is None:
        return steps
    places = {bisect_left(exchanges, step) for step in steps} - {len(exchanges)}
    return [exchanges[place] for place in sorted(places)]


def position(experiment: Experiment, step: int) -> Json:
    """`position_among` the exchanges of an experiment."""
    exchanges = traits_of(experiment.specification.strategy).exchanges(experiment.plan)
    return position_among(exchanges, step, len(experiment.coordinators))


def position_among(exchanges: Sequence[int] | None, step: int, coordinators: int) -> Json:
    """The entries of a row that say after which step it was made, and after which exchange if one has just ended.

    Between exchanges, nobody has paid for the mean of the workers. That matters while one more exchange would add more
    than the `TOLERANCE` to the time.
    """
    if exchanges is None:
        return {"step": step}
    done = bisect_right(exchanges, step)
    since = step - exchanges[done - 1] if done else step
    if not since:
        return {"step": step, "exchange": done}
    unpaid = done * TOLERANCE < 1 and coordinators > 1
    return {"step": step, "unpaid": since} if unpaid else {"step": step}


def _wanted_steps(experiment: Experiment, held: bool) -> Sequence[int]:
    specification, task, plan = experiment.specification, experiment.task, experiment.plan
    per_epoch, last = plan.steps_per_epoch, plan.steps_per_epoch * plan.total
    if specification.strategy.unit == "round":
        return ()
    if every := specification.steps_between_evaluations(per_epoch):
        return range(every, last, every)
    if not specification.evaluate_early or specification.evaluation_period > 1 or task.acting:
        return ()
    layout, tested = experiment.layout, len(task.test) + len(task.validation or ())
    weights = layout.parameters + layout.buffers
    most = CHEAP / (tested * (weights + layout.frozen))
    all_until, growth = min(EVERY_STEP, most / 10), GROWTH
    if held:
        most = min(most, HELD_BYTES / (4 * weights))
    else:
        most = max(most, AFFORDABLE * plan.total * len(task.train) / tested)
    if specification.until is None and not experiment.beginning.dense_evaluation:
        most = min(most, WITHOUT_TARGET * plan.total * len(task.train) / tested)
    while len(steps := _geometric(all_until, growth, per_epoch, last)) > most:
        if growth > last:
            return ()
        all_until, growth = 0, growth**1.25
    return steps


def _geometric(all_until: float, growth: float, per_epoch: int, last: int) -> list[int]:
    """1, 2, 3, … and then each ``growth`` times the one before, until the ends of epochs are that close."""
    steps, step = [], 1
    while step < min(last, max(all_until, ceil(1 / (growth - 1)) * per_epoch)):
        if step % per_epoch:
            steps.append(step)
        end_of_epoch = (step // per_epoch + 1) * per_epoch
        step = step + 1 if step < all_until else min(max(step + 1, int(step * growth)), end_of_epoch)
    return steps


class Snapshot(NamedTuple):
    """How far one coordinator is after a marked step, or all of them together."""

    step: int
    now: int
    """ns"""
    samples: int
    bytes: int
    """that it has sent"""
    loss_sum: float
    """since the epoch began"""
    loss_samples: float

    @classmethod
    def of(cls, node: Node, step: int, now: int) -> Self:
        node.meter.read_losses()
        account = node.account
        return cls(step, now, account.samples, account.ledger.bytes_sent, account.loss_sum, account.loss_samples)

    def including(self, others: Sequence[NodeAccount]) -> Self:
        """With the samples and bytes of nodes that give no snapshot: a server's workers, or those that are away."""
        samples, sent = sum(one.samples for one in others), sum(one.ledger.bytes_sent for one in others)
        return self._replace(samples=self.samples + samples, bytes=self.bytes + sent)


@dataclass
class _Mark:
    snapshots: list[Snapshot]
    weights: Tensor


class EarlyRows:
    """Collects the snapshots of an experiment, and makes the rows of ``early.jsonl`` from them."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._open: dict[int, _Mark] = {}
        """by step: those that some coordinators have not reached"""
        self._last_step = 0
        self._losses = 0.0, 0.0
        """their sum and number in this epoch, until the last row"""

    def add(self, snapshot: Snapshot, contribution: Tensor | None) -> tuple[Json, Tensor] | None:
        """After the last coordinator's snapshot of a step: its row without the evaluation, and the run's weights.

        ``contribution``: None if that of the first coordinator includes it.
        """
        if snapshot.step <= self._last_step:  # the run has gone back to a checkpoint
            return None
        if mark := self._open.get(snapshot.step):
            mark.snapshots.append(snapshot)
            if contribution is not None:
                for total, piece in windows(mark.weights, contribution):
                    total += piece
        else:
            assert contribution is not None
            mark = self._open[snapshot.step] = _Mark([snapshot], contribution)
        if len(mark.snapshots) < len(self._experiment.coordinators):
            return None
        self._last_step = snapshot.step
        return self._row(self._open.pop(snapshot.step).snapshots), mark.weights

    def begin_anew(self) -> None:
        """Forget what is incomplete, because an epoch has ended or the coordinators have changed."""
        self._open, self._losses = {}, (0.0, 0)

    def _row(self, snapshots: Sequence[Snapshot]) -> Json:
        experiment, step = self._experiment, snapshots[0].step
        completed = step / experiment.plan.steps_per_epoch
        losses = sum(one.loss_sum for one in snapshots), sum(one.loss_samples for one in snapshots)
        loss_sum, loss_samples = losses[0] - self._losses[0], losses[1] - self._losses[1]
        self._losses = losses
        samples = sum(one.samples for one in snapshots) or round(completed * len(experiment.task.train))
        return {
            "seconds": max(one.now for one in snapshots) / 1e9,
            "epoch": completed if experiment.task.acting else samples / experiment.task.epoch_length,
            "round": None,
            "completed": completed,
            **position(experiment, step),
            "samples": samples,
            "train_loss": loss_sum / loss_samples if loss_samples > 0 else None,
            "bytes": sum(one.bytes for one in snapshots),
        }
