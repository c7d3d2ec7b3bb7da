"""For tables with a rare class: the metrics that show what a model has learned, and a loss with class weights."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import nan
from statistics import fmean

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.runs.guessing import AUC, BALANCED_ACCURACY, has_rare_class
from manyhands.tasks.samples.schema import Column
from manyhands.tasks.task import Metric, Task
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, Measure


def balanced_accuracy(logits: Tensor, targets: Tensor) -> float:
    """The mean recall of the classes among the targets [n]; NaN if there is only one."""
    is_right = (logits.argmax(1) == targets).double()
    recalls = [float(is_right[targets == label].mean()) for label in torch.unique(targets)]
    return fmean(recalls) if len(recalls) > 1 else nan


def auc(logits: Tensor, targets: Tensor) -> float:
    """The area under the ROC curve of each class among the targets [n] against the others, as a mean.

    That is the chance that a sample of the class scores higher than another sample; a tie counts half. NaN if there is
    only one class.
    """
    labels, scores = torch.unique(targets), logits.double().log_softmax(1)
    if len(labels) < 2 or scores.isnan().any():
        return nan
    areas = []
    for label in labels:
        inside, outside = scores[targets == label, label], scores[targets != label, label].sort().values
        beaten = torch.searchsorted(outside, inside) + torch.searchsorted(outside, inside, right=True)
        areas.append(int(beaten.sum()) / (2 * len(inside) * len(outside)))
    return fmean(areas)


_METRICS: dict[str, Measure] = {
    "accuracy": ACCURACY,
    "balanced-accuracy": Metric(name=BALANCED_ACCURACY.name, of=balanced_accuracy, share=True, whole=True),
    "auc": Metric(name=AUC.name, of=auc, whole=True),
}
CLASS_OPTIONS = {"weights": ("balanced",), "metric": tuple(_METRICS)}
"""the options of a task, with their values"""


def for_rare_classes(task: Task, target: Column, options: Mapping[str, str]) -> Task:
    """The task with further metrics if a class is rare, and with what the `CLASS_OPTIONS` ask for."""
    if options.keys().isdisjoint(CLASS_OPTIONS) and not has_rare_class(target.shares.values()):
        return task
    first = options.get("metric", "balanced-accuracy" if "weights" in options else "accuracy")
    metrics = (_METRICS[first], *(metric for name, metric in _METRICS.items() if name != first))
    loss = partial(_weighted_loss, weights=_balanced_weights(target)) if "weights" in options else None
    return replace(task, metrics=metrics, loss=loss)


def _balanced_weights(target: Column) -> tuple[float, ...]:
    """As in scikit-learn: all classes weigh the same in sum, and the mean over the rows is 1."""
    if not target.shares.keys() >= set(target.categories):
        raise UserError(
            f"weights=balanced needs the share of each class of '{target.name}': remove classes=, or state the "
            'shares in the target of a schema, as in "shares": {"ill": 0.05, "well": 0.95}'
        )
    shares = [target.shares[name] for name in target.categories]
    present = sum(share > 0 for share in shares)
    return tuple(sum(shares) / (present * share) if share else 1.0 for share in shares)


def _weighted_loss(logits: Tensor, targets: Tensor, weights: Sequence[float]) -> Tensor:
    return F.cross_entropy(logits, targets, reduction="none") * logits.new_tensor(weights)[targets]
