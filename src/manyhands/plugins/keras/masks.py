"""Losses that skip some positions, such as padding. Each part of a batch must count by the positions that remain."""

from typing import Any

import keras
from torch import Tensor

from manyhands.plugins.keras import parts

_UNLIKE_FIT = "If workers or micro-batches divide a batch, they count by samples, while fit counts unmasked positions"


def counted_positions(model: Any, targets: Any, outputs: Any) -> Tensor | None:
    """By how many positions the mean loss of a single output is divided; None unless some can be left out."""
    loss, targets, outputs = map(_unwrapped, (model.loss, targets, outputs))
    if not isinstance(outputs, Tensor) or not _is_mean(loss):
        return None
    counts = parts.mask_of(outputs)
    if (ignored := parts.ignored_class(loss)) is not None:
        is_used = targets != ignored
        counts = is_used if counts is None else counts & is_used.reshape(counts.shape)
    return None if counts is None else counts.sum()


def notes_on_masks(model: Any, targets: Any, outputs: Any) -> list[str]:
    """A note if the loss of this batch may have a mask that `counted_positions` does not count."""
    losses, targets, outputs = map(keras.tree.flatten, (model.loss, targets, outputs))
    means = [loss for loss in losses if loss is not None and _is_mean(loss)]
    # Keras assigns losses to outputs by position, key or name, so try each loss on each output.
    pairs = list(zip(targets, outputs, strict=False))
    has_own_mask = any(_returns_own_mask(loss, *pair) for loss in means for pair in pairs)
    ignores_class = any(parts.ignored_class(loss) is not None for loss in means)
    if means and len(outputs) > 1 and (has_own_mask or ignores_class or any(map(parts.has_mask, outputs))):
        return [f"the Keras model has a mask and several outputs. {_UNLIKE_FIT}"]
    if has_own_mask:
        advice = "compile with keras.losses.SparseCategoricalCrossentropy(from_logits=..., ignore_class=...)"
        return [f"your own Keras loss masks some positions. {_UNLIKE_FIT}: {advice}"]
    return []


def _returns_own_mask(loss: Any, targets: Tensor, outputs: Tensor) -> bool:
    """Whether a loss of the user masks its values, for example by passing ``ignore_class`` to a function of Keras."""
    if not callable(loss) or not parts.is_own(loss) or parts.ignored_class(loss) is not None:
        return False
    unreduced = getattr(loss, "call", loss)
    try:
        return parts.has_mask(unreduced(targets.to(outputs.dtype, copy=True), outputs.clone()))
    except Exception:  # it is for another output, or the trial steps will explain the fault
        return False


def _is_mean(loss: Any) -> bool:
    return getattr(loss, "reduction", "mean") not in ("sum", "none", None)


def _unwrapped(structure: Any) -> Any:
    """The only entry of a list or a dict; anything else as it is."""
    entries = keras.tree.flatten(structure)
    return entries[0] if len(entries) == 1 else structure
