"""Observes whether a compiled loss gives the gradient of ``fit`` if a run divides a batch."""

from dataclasses import replace
from typing import Any, Literal

import keras
import torch
from torch import Tensor

from manyhands.learner.loss_calls import LossCalls
from manyhands.plugins.keras import masks, parts
from manyhands.plugins.keras.batches import split
from manyhands.plugins.keras.module import KerasModule
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.task import Task
from manyhands.utils import seeds

_TOLERANCE = 0.02  # above the rounding errors of bfloat16
_UNLIKE_FIT = "so the result differs from that of fit if workers or micro-batches divide a batch"
_COUPLES_SAMPLES = (
    f"the Keras loss is neither a mean nor a sum over the samples, {_UNLIKE_FIT}: compute one value per sample, or "
    "leave the masking of padded positions to Keras"
)
_REPEATS_REGULARISERS = f"the Keras loss is a sum and the model has regularisers, {_UNLIKE_FIT}: use a mean"


def with_reduction(task: Task, module: KerasModule, *, has_regularisers: bool) -> Task:
    """The task with a note if a run cannot divide its loss. It also states a sum, which regularisers could hide."""
    inputs, targets = split(task.train.example(EXAMPLES))
    with seeds.seeded(0), torch.no_grad(), module.computing():
        reduction = _reduction_of(module.model, inputs, targets)
    if reduction == "other":
        return replace(task, notes=(*task.notes, _COUPLES_SAMPLES))
    if reduction == "sum" and has_regularisers:
        return replace(task, reduction=task.reduction or "sum", notes=(*task.notes, _REPEATS_REGULARISERS))
    return task


def _reduction_of(model: Any, inputs: Any, targets: Any) -> Literal["mean", "sum", "other"] | None:
    """How the gradient of this batch follows from those of its samples; None if the batch does not show that.

    The loss itself would not show it, because an untrained model has nearly the same loss at every position.
    """
    try:
        batch = inputs, targets, parts.call(model, inputs, training=False)
        whole, again = (_gradient_and_weight(model, batch, slice(None))[0] for _ in range(2))
        samples = [_gradient_and_weight(model, batch, slice(row, row + 1)) for row in range(len(whole))]
    except Exception:  # the loss needs larger batches, or the trial steps will explain the fault
        return None
    total = sum(weight for _, weight in samples)
    if not total or not whole.equal(again):  # the loss may be random, or NaN
        return None

    def is_whole(gradients: list[Tensor]) -> bool:
        joined = torch.cat(gradients).nan_to_num()  # a sample may have only padding
        return bool((joined - whole).norm() <= _TOLERANCE * whole.norm())

    if is_whole([gradient * weight / total for gradient, weight in samples]):
        return "mean"
    return "sum" if is_whole([gradient for gradient, _ in samples]) else "other"


@torch.enable_grad()
def _gradient_and_weight(model: Any, batch: tuple[Any, Any, Any], rows: slice) -> tuple[Tensor, float]:
    """The gradient of some samples' loss with respect to their outputs, [samples, values], and how much they count."""
    inputs, targets, outputs = keras.tree.map_structure(lambda tensor: parts.copy_rows(tensor, rows), batch)
    leaves = [output.requires_grad_() for output in keras.tree.flatten(outputs) if output.is_floating_point()]
    with LossCalls() as calls:
        loss = parts.compiled_loss(model, inputs, targets, outputs, training=False)
    gradients = torch.autograd.grad(loss, leaves, materialize_grads=True)
    joined = torch.cat([gradient.reshape(len(gradient), -1).float() for gradient in gradients], dim=1)
    if (positions := masks.counted_positions(model, targets, outputs)) is not None:
        return joined, float(positions)
    weight, _ = calls.weight(loss)
    return joined, len(joined) if weight is None else weight
