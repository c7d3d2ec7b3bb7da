"""Decides whether the number in ``--until`` or ``--target`` is an accuracy or a loss, if the task does not say.

That is open for a yes-or-no model, and for labels that are no plain class numbers: programs use both for them.
"""

from dataclasses import replace

from manyhands.learner.inspection.models import borrowed
from manyhands.learner.precision import FP32
from manyhands.learner.scores.evaluation import evaluate
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.checks.baselines import evenly_spaced
from manyhands.utils import seeds
from manyhands.utils.measures import LOSS, is_a_loss

TESTED = 256
"""the most test samples from which the loss of the untrained model is estimated"""


def with_metric_for(target: float | None, task: Task) -> Task:
    """Return the profiled task with the loss as its metric, if the ``target`` `is_a_loss`."""
    if target is None or not (task.traits and task.traits.coding and isinstance(task.metrics, Guess)):
        return task
    if not (task.traits.has_test_loss and is_a_loss(target, _untrained_loss(task))):
        return task
    note = (
        f"the target {target:g} is taken as a loss. To say what you mean, give the task metrics=ACCURACY or "
        "metrics=LOSS, from manyhands.utils.measures"
    )
    return replace(task, metrics=(LOSS,), notes=(*task.notes, note))


def _untrained_loss(task: Task) -> float | None:
    """Return the loss with the weights of seed 0, so that all runs of a study decide alike."""
    samples = evenly_spaced(task.test, TESTED)
    assert task.traits
    batch = task.batch_size_of("test") or task.traits.evaluation_batch
    with seeds.seeded(0):
        return evaluate(borrowed(task), task, samples, FP32, batch=batch, measured=False).loss
