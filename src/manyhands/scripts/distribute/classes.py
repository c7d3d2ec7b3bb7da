"""Joins the ranks' predictions for a test set into one `Evaluation`."""

from collections.abc import Sequence
from math import ceil

import numpy as np
import torch
from torch import Tensor

from manyhands.learner.scores.evaluation import Evaluation, pooled
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.utils.errors import UserError
from manyhands.utils.measures import MOST_CLASSES

CALL = "run.log_classes()"
Batches = Tensor | Sequence[Tensor]


def evaluate_classes(
    job: ScriptJob, outputs: Batches, targets: Batches, total: int, names: Sequence[object] | None
) -> Evaluation:
    """Return the evaluation of the whole test set, which has ``total`` samples. All ranks must call this."""
    scores, true = _joined(outputs), _joined(targets)
    predicted = scores.argmax(1) if scores.ndim == 2 else scores
    if true.ndim != 1 or predicted.shape != true.shape or _has_fractions(predicted) or _has_fractions(true):
        raise UserError(
            f"{CALL} needs outputs [samples, classes] or predicted classes [samples], and true classes [samples], "
            f"but got {list(scores.shape)} and {list(true.shape)}. If the model has one logit, pass `outputs > 0`"
        )
    width = scores.shape[1] if scores.ndim == 2 else 0
    with job.explaining():
        told = job.gather(CALL, (torch.stack([true.long(), predicted.long()]), width))
    labels = _each_once([part.numpy() for part, _ in told], total)
    size = len(names) if names is not None else max(width for _, width in told) or int(labels.max()) + 1
    if labels.min() < 0 or labels.max() >= size:
        raise UserError(f"{CALL} knows the classes 0 to {size - 1}, but got {labels.min()} to {labels.max()}")
    classes = tuple(map(str, range(size) if names is None else names))
    if size > MOST_CLASSES:
        right = int((labels[0] == labels[1]).sum())
        return Evaluation(samples=total, loss_sum=None, classes=classes, confusion=pooled(right, total), labels=labels)
    confusion = np.bincount(labels[0] * size + labels[1], minlength=size * size).reshape(size, size)
    return Evaluation(samples=total, loss_sum=None, classes=classes, confusion=confusion)


def _joined(batches: Batches) -> Tensor:
    parts = [batches] if isinstance(batches, Tensor | np.ndarray) else batches
    tensors = [torch.as_tensor(part, dtype=None, device="cpu").detach() for part in parts]
    tensors = [tensor if tensor.ndim else tensor[None] for tensor in tensors]  # a list may have single classes
    joined = torch.cat(tensors) if tensors else torch.empty(0, dtype=torch.int64, device="cpu")
    return joined[:, 0] if joined.shape[1:] == (1,) else joined  # as binary tasks have them


def _has_fractions(classes: Tensor) -> bool:
    return bool((classes != classes.long()).any())


def _each_once(parts: Sequence[np.ndarray], total: int) -> np.ndarray:
    """Return int64 [2, total], from the true and the predicted classes [2, n] of each rank."""
    counts = [part.shape[1] for part in parts]
    if total > 0 and sum(counts) == total:
        return np.concatenate(parts, axis=1)
    if total > 0 and set(counts) == {total} and len({np.sort(part[0]).tobytes() for part in parts}) == 1:
        return parts[0]
    if total > 0 and set(counts) == {ceil(total / len(parts))}:
        dealt = np.stack(parts, axis=2).reshape(2, -1)  # DistributedSampler deals in turn, and pads with its beginning
        if np.array_equal(dealt[0], np.resize(dealt[0, :total], sum(counts))):
            return dealt[:, :total]
    raise UserError(
        f"{CALL} got {' + '.join(map(str, counts))} samples from the ranks, but `total` is {total}: it must be "
        "the size of the whole test set, and each rank must test its own part or all samples, without drop_last"
    )
