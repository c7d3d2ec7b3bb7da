"""The coding of a task's labels: the class of a target, and the class that an output predicts.

Partitions, attacks, metrics and predictions all ask it. `manyhands.learner.inspection.labels` finds it for a task.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.tasks.metrics import Metric

LOGIT, PROBABILITY = 0.0, 0.5
"""the thresholds of these two kinds of outputs"""


def has_one_number(tensor: Tensor) -> bool:
    """Whether targets or outputs are [b] or [b, 1]."""
    return tensor.dim() > 0 and tensor.shape[1:] in ((), (1,))


def are_distributions(targets: Tensor) -> bool:
    """Whether targets [b, classes] are one-hot or soft labels: not negative, and with a sum of 1."""
    return targets.dim() == 2 and bool((targets >= 0).all() and ((targets.float().sum(1) - 1).abs() < 0.02).all())


@dataclass(frozen=True, kw_only=True)
class LabelCoding:
    """How targets and outputs stand for classes.

    A target is a class number of any type, alone or in a column, or a row of one-hot or soft labels. A model has an
    output for each class, or else outputs that each say yes or no.
    """

    outputs: int
    """the number of outputs for a sample"""
    threshold: float | None = None
    """the value above which an output says yes; None if the highest output wins"""
    no: float = 0.0
    """the target that says no, 0 or -1. That for yes is 1, and those between are soft labels"""

    @property
    def is_binary(self) -> bool:
        """Whether one output decides between two classes."""
        return self.threshold is not None and self.outputs == 1

    @property
    def is_multi_label(self) -> bool:
        """Whether a sample can have several labels, and so has no class."""
        return self.threshold is not None and self.outputs > 1

    @property
    def classes(self) -> int:
        """The number of classes, or of labels."""
        return 2 if self.is_binary else self.outputs

    @property
    def middle(self) -> float:
        """The value halfway between the targets for no and yes."""
        return (self.no + 1) / 2

    def describes(self, targets: Any) -> bool:
        """Whether all these targets are labels in this coding."""
        if not isinstance(targets, Tensor) or not targets.dim():
            return False
        if self.threshold is not None:
            has_shape = has_one_number(targets) if self.is_binary else targets.shape[1:] == (self.outputs,)
            is_label = targets.abs() == 1 if self.no else (targets >= 0) & (targets <= 1)
            return has_shape and bool(is_label.all())
        if has_one_number(targets):
            is_class = (targets == targets.long()) & (targets >= 0) & (targets < self.outputs)
            return bool((is_class | (targets.long() == -100)).all())  # which torch's losses ignore
        return targets.shape[1:] == (self.outputs,) and are_distributions(targets)

    def are_hard(self, targets: Tensor) -> bool:
        """Whether all these targets are labels in this coding, and none of them is soft."""
        return self.describes(targets) and (not targets.is_floating_point() or targets.equal(targets.round()))

    def classes_of(self, targets: Tensor) -> Tensor:
        """Return the class of each target, int64 [b], or its labels [b, labels]. Unknown ones are out of range."""
        if self.threshold is None:
            return targets.flatten().long() if has_one_number(targets) else targets.float().argmax(1)
        values = targets.float().flatten() if self.is_binary else targets.float()
        return torch.where((values >= self.no) & (values <= 1), (values > self.middle).long(), -1)

    def fits(self, outputs: Tensor) -> bool:
        """Whether outputs have the shape that this coding reads."""
        return has_one_number(outputs) if self.is_binary else outputs.shape[1:] == (self.outputs,)

    def predicted(self, outputs: Tensor) -> Tensor:
        """Return the class that each sample's outputs predict, int64 [b], or its labels [b, labels]."""
        if self.threshold is None:
            return outputs.argmax(1)
        says_yes = (outputs > self.threshold).long()
        return says_yes.flatten() if self.is_binary else says_yes

    def probabilities(self, outputs: Tensor) -> Tensor:
        """Return the probabilities of no and yes, [b, 2], for the outputs of a binary model."""
        yes = outputs.sigmoid() if self.threshold == LOGIT else outputs.clamp(0, 1)
        return torch.stack([1 - yes.flatten(), yes.flatten()], dim=1)

    def guess(self, shares: Tensor) -> Tensor:
        """Return the outputs that ignore a sample, from the ``shares`` of the classes or labels: logits by default."""
        if self.threshold is None:
            return shares.clamp(min=1e-9).log()
        yes = shares[1:] if self.is_binary else shares
        return yes.logit(1e-6) if self.threshold == LOGIT else yes

    def flipped(self, targets: Tensor) -> Tensor:
        """Return the targets in which class y has become classes - 1 - y."""
        if not has_one_number(targets):
            return targets.flip(1)
        return int(self.no) + self.classes - 1 - targets


class ScoredCall(NamedTuple):
    """The call of one of torch's losses whose outputs and targets a run scores."""

    number: int
    """its place in `StepOutput.pairs`"""
    coding: LabelCoding
    """of what that loss gets"""
    adjusts_outputs: bool = False
    """whether the loss gets the outputs with a margin or a prior for training. The model's own are then scored"""


class LabelScore:
    """A score over all labels of all samples, with the methods of torchmetrics. Unknown labels do not count."""

    def __init__(self, coding: LabelCoding, name: str) -> None:
        self.coding, self.name = coding, name
        self.reset()

    def reset(self) -> None:
        self._counts = torch.zeros(2, 2, self.coding.outputs, dtype=torch.int64, device="cpu")
        """[true, predicted, label]"""

    def update(self, outputs: Tensor, targets: Tensor) -> None:
        true, predicted = self.coding.classes_of(targets), self.coding.predicted(outputs)
        counts = [((true == row) & (predicted == column)).sum(0) for row in (0, 1) for column in (0, 1)]
        self._counts += torch.stack(counts).view_as(self._counts).cpu()

    def compute(self) -> float:
        counts = self._counts.double()
        if self.name != "macro F1":
            counts = counts.sum(2, keepdim=True)
        (right_no, wrong_yes), (wrong_no, right_yes) = counts
        if self.name == "label accuracy":
            return float((right_no + right_yes) / counts.sum().clamp(min=1))
        return float((2 * right_yes / (2 * right_yes + wrong_yes + wrong_no).clamp(min=1)).mean())


def label_metrics(coding: LabelCoding) -> list[Metric]:
    """Return the default metrics for samples that can have several labels."""
    names = "label accuracy", "micro F1", "macro F1"
    return [Metric(name=name, of=LabelScore(coding, name), share=True, whole=True) for name in names]
