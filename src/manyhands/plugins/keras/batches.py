"""Translates between the batches of a run and those of Keras, which has several forms for classes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.tasks.samples.batches import are_classes, map_tensors, target_key, targets_of
from manyhands.tasks.samples.data import ItemStream
from manyhands.tasks.samples.labels import PROBABILITY, LabelCoding
from manyhands.tasks.samples.sources import PROBED, Items, Samples, Source


def probe(data: Source) -> Any:
    """A batch of a few samples from all parts of the data, which may be sorted."""
    if isinstance(data, ItemStream):  # it may never end
        return data.example(PROBED)
    return data.read(np.linspace(0, len(data) - 1, PROBED).astype(np.int64), 0)


def split(batch: Any) -> tuple[Any, Any]:
    """The inputs and the targets of a batch, as ``fit`` takes them. The targets may be None."""
    batch = map_tensors(lambda tensor: tensor.float() if tensor.dtype == torch.float64 else tensor, batch)
    if isinstance(batch, Mapping):
        named = {key: value for key, value in batch.items() if key != target_key(batch)}
        return named if len(named) > 1 else next(iter(named.values())), targets_of(batch)
    if not isinstance(batch, tuple | list):
        return batch, None
    return list(batch[:-1]) if len(batch) > 2 else batch[0], targets_of(batch)


@dataclass(frozen=True, kw_only=True)
class ClassCoding:
    """The `LabelCoding` of a Keras model, and the form in which Keras needs its targets back."""

    labels: LabelCoding
    shape: tuple[int, ...]
    """of a sample's target"""
    dtype: torch.dtype

    @classmethod
    def of(cls, outputs: Any, targets: Any, data: Sequence[Source]) -> Self | None:
        """The coding of these data, from one batch; None unless each of their targets is exactly one class."""
        if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor) and outputs.dim() == 2):
            return None
        labels = LabelCoding(outputs=outputs.shape[1], threshold=PROBABILITY if outputs.shape[1] == 1 else None)
        coding = cls(labels=labels, shape=tuple(targets.shape[1:]), dtype=targets.dtype)
        if coding.shape not in ((), (1,), (labels.outputs,)):
            return None
        return coding if all(map(coding._describes, data)) else None

    @property
    def _is_one_hot(self) -> bool:
        return self.shape not in ((), (1,))

    def _describes(self, data: Source) -> bool:
        """Of a Dataset, only some items are read."""
        if isinstance(data, Samples):
            return self._fits(data.targets)
        targets = targets_of(probe(data))
        return (are_classes(targets) and not self.shape) or (isinstance(data, Items) and self._fits(targets))

    def _fits(self, targets: Any) -> bool:
        if not isinstance(targets, Tensor) or targets.shape[1:] != self.shape:
            return False
        classes = self.labels.classes_of(targets)
        is_in_range = classes.min() >= 0 and classes.max() < self.labels.classes
        return bool(is_in_range) and self.keras_targets(classes).float().equal(targets.float())

    def numbered(self, data: Source) -> Source:
        """The data with the numbers of their classes as targets."""
        if isinstance(data, Samples):
            return replace(data, targets=self.labels.classes_of(data.targets))
        if isinstance(data, Items) and not are_classes(targets_of(data.example(1))):
            return replace(data, convert=self._numbered_batch)
        return data

    def _numbered_batch(self, batch: Any) -> Any:
        """A batch keeps its targets if one of them is not exactly a class, as after an occasional MixUp."""
        if not self._fits(targets := targets_of(batch)):
            return batch
        if isinstance(batch, Mapping):
            return {**batch, target_key(batch): self.labels.classes_of(targets)}
        return *batch[:-1], self.labels.classes_of(targets)

    def keras_targets(self, classes: Tensor) -> Tensor:
        """The targets as the user has given them, from classes [b]."""
        targets = F.one_hot(classes, self.labels.outputs) if self._is_one_hot else classes.view(-1, *self.shape)
        return targets.to(self.dtype)

    def scores(self, outputs: Tensor) -> Tensor:
        """Scores [b, classes], of which the highest is the class that Keras predicts."""
        return self.labels.probabilities(outputs) if self.labels.is_binary else outputs

    def keras_outputs(self, scores: Tensor) -> Tensor:
        """The inverse of `scores`."""
        return scores[:, 1:] if self.labels.is_binary else scores
