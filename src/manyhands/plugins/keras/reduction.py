"""How much each part of a batch counts in a compiled loss, and whether the parts give the gradient of ``fit``."""

from dataclasses import replace
from typing import Any, Literal

import keras
import torch
from torch import Tensor

from manyhands.learner.loss_calls import LossCalls
from manyhands.plugins.keras import parts
from manyhands.plugins.keras.batches import probe, split
from manyhands.plugins.keras.module import KerasModule
from manyhands.tasks.task import Task
from manyhands.utils import seeds

_TOLERANCE = 0.02  # above the rounding errors of bfloat16
_UNLIKE_FIT = "so the result differs from that of fit if workers or micro-batches divide a batch"
_COUPLES_SAMPLES = f"the Keras loss is neither a mean nor a sum over the samples, {_UNLIKE_FIT}"
_FOR_ONE_OUTPUT = (
    "compute one value per sample, and skip padding with mask_zero=True or with "
    "keras.losses.SparseCategoricalCrossentropy(ignore_class=…)"
)
_FOR_SEVERAL_OUTPUTS = "with several outputs, each loss must compute one value per sample, without a mask"


def counted_positions(model: Any, targets: Any, outputs: Any) -> Tensor | None:
    """By how many positions the mean loss of a single output is divided; None unless some can be left out."""
    loss, targets, outputs = map(_unwrapped, (model.loss, targets, outputs))
    if not isinstance(outputs, Tensor) or getattr(loss, "reduction", "mean") in ("sum", "none", None):
        return None
    counts = parts.mask_of(outputs)
    if (ignored := parts.ignored_class(loss)) is not None:
        is_used = targets != ignored
        counts = is_used if counts is None else counts & is_used.reshape(counts.shape)
    return None if counts is None else counts.sum()


def _unwrapped(structure: Any) -> Any:
    """The only entry of a list or a dict; anything else as it is."""
    entries = keras.tree.flatten(structure)
    return entries[0] if len(entries) == 1 else structure


def with_reduction(task: Task, module: KerasModule, *, has_regularisers: bool) -> Task:
    """The task with a note if a run cannot divide its loss. It also states a sum, which regularisers could hide."""
    inputs, targets = split(probe(task.train))
    with seeds.seeded(0), torch.no_grad(), module.computing():
        reduction = _reduction_of(module.model, inputs, targets)
    if reduction == "other":
        advice = _FOR_SEVERAL_OUTPUTS if len(keras.tree.flatten(targets)) > 1 else _FOR_ONE_OUTPUT
        return replace(task, notes=(*task.notes, f"{_COUPLES_SAMPLES}: {advice}"))
    if reduction == "sum" and has_regularisers:
        return replace(task, reduction=task.reduction or "sum")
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
    if (positions := counted_positions(model, targets, outputs)) is not None:
        return joined, float(positions)
    weight, _ = calls.weight(loss)
    return joined, len(joined) if weight is None else weight
