"""Losses that skip some positions, such as padding. Each part of a batch must count by the positions that remain."""

from itertools import cycle
from typing import Any

import keras
from torch import Tensor

from manyhands.plugins.keras import parts

_UNLIKE_FIT = "so workers and micro-batches count by their samples, while fit counts the unmasked positions of a batch"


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
    """A note if the loss of this batch has a mask that `counted_positions` does not count."""
    losses, targets, outputs = map(keras.tree.flatten, (model.loss, targets, outputs))
    for loss, target, output in zip(cycle(losses), targets, outputs, strict=False):
        if loss is None or not _is_mean(loss):
            continue
        has_hidden_mask = _returns_own_mask(loss, target, output)
        has_known_mask = parts.has_mask(output) or parts.ignored_class(loss) is not None
        if len(outputs) > 1 and (has_hidden_mask or has_known_mask):
            return [f"the Keras model has a masked loss and several outputs, {_UNLIKE_FIT}"]
        if has_hidden_mask:
            advice = "compile with keras.losses.SparseCategoricalCrossentropy(ignore_class=...)"
            return [f"your own Keras loss masks some positions, {_UNLIKE_FIT}: {advice}"]
    return []


def _returns_own_mask(loss: Any, targets: Tensor, outputs: Tensor) -> bool:
    """Whether a loss of the user masks its values, for example by passing ``ignore_class`` to a function of Keras."""
    if not callable(loss) or not parts.is_own(loss) or parts.ignored_class(loss) is not None:
        return False
    unreduced = getattr(loss, "call", loss)
    try:
        return parts.has_mask(unreduced(targets.to(outputs.dtype, copy=True), outputs.clone()))
    except Exception:  # the trial steps explain what is wrong with a loss
        return False


def _is_mean(loss: Any) -> bool:
    return getattr(loss, "reduction", "mean") not in ("sum", "none", None)


def _unwrapped(structure: Any) -> Any:
    """The only entry of a list or a dict; anything else as it is."""
    entries = keras.tree.flatten(structure)
    return entries[0] if len(entries) == 1 else structure
