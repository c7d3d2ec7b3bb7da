"""Observes whether a compiled loss gives the gradient of ``fit`` if a run divides a batch."""

from typing import Any

import keras
import torch
from torch import Tensor

from manyhands.learner.loss_calls import LossCalls
from manyhands.plugins.keras import masks, parts

_TOLERANCE = 0.02  # above the rounding errors of bfloat16
_NOTE = (
    "the Keras loss is neither a mean nor a sum over the samples, so the result differs from that of fit if workers "
    "or micro-batches divide a batch. To avoid this, compute one value per sample; to skip padding, compile with "
    "keras.losses.SparseCategoricalCrossentropy(from_logits=..., ignore_class=...)"
)


def notes_on_reduction(model: Any, inputs: Any, targets: Any) -> list[str]:
    """A note if the gradient of this batch does not follow from those of its samples, as with a Dice loss.

    The loss itself would not show it, because an untrained model has nearly the same loss at every position.
    """
    try:
        batch = inputs, targets, parts.call(model, inputs, training=False)
        whole, _ = _gradient_and_weight(model, batch, slice(None))
        samples = [_gradient_and_weight(model, batch, slice(row, row + 1)) for row in range(len(whole))]
    except Exception:  # the loss needs larger batches, or the trial steps will explain the fault
        return []
    total = sum(weight for _, weight in samples)
    if not total or not whole.isfinite().all():
        return []
    as_sum = torch.cat([gradient for gradient, _ in samples])
    as_mean = torch.cat([gradient.nan_to_num() * weight / total for gradient, weight in samples])  # NaN: only padding
    is_divisible = any((joined - whole).norm() <= _TOLERANCE * whole.norm() for joined in (as_mean, as_sum))
    return [] if is_divisible else [_NOTE]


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
