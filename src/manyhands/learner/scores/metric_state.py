"""Metrics that need all samples, such as the AUC: they collect batch after batch, and are finished once."""

import math
import warnings
from collections.abc import Mapping, Sequence
from copy import deepcopy
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.learner.step import logits_of
from manyhands.tasks.metrics import Metric, accumulates
from manyhands.tasks.samples.batches import map_tensors, tensors_in
from manyhands.tasks.task import Task
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.redirection import redirected
from manyhands.utils.pytorch.tensors import tensor_of
from manyhands.utils.user_code.own_code import blaming

_SURELY_PROBABILITIES = 2**20
"""so many outputs from 0 to 1 are no logits"""
_WITHOUT_POSITIVES = ("BinaryAccuracy", "BinaryHammingDistance", "BinarySpecificity", "CalibrationError", "HingeLoss")
_WITH_NEGATIVES = ("PrecisionRecallCurve", "Specificity", "MatthewsCorrCoef", "CohenKappa")
"""how the names of classes in torchmetrics end that need no sample of a class, and that need samples of others"""


class MetricStates:
    """All such metrics of a task, for one set of samples. Different models may give the outputs for its parts.

    ``of_site``: whether the values will be averaged with those of other sites, so that undefined ones must be NaN.
    """

    def __init__(self, task: Task, device: torch.device, *, of_site: bool = False) -> None:
        kind = SiteMetricState if of_site else MetricState
        self._task, self._metric_states = task, {one.name: kind(one, task, device) for one in whole_metrics(task)}

    def add(self, outputs: Any, targets: Any, samples: int) -> None:
        for state in self._metric_states.values():
            state.add(outputs, targets, samples)

    def values(self) -> dict[str, float]:
        """By name. Raises RunError if a metric fails."""
        with blaming(f"a metric of {self._task.name} fails", RunError):
            return {name: state.value() for name, state in self._metric_states.items()}


def whole_metrics(task: Task) -> list[Metric]:
    """The metrics of a task that are not a mean over samples."""
    return [metric for metric in task.metrics if isinstance(metric, Metric) and metric.whole]


def is_listed(task: Task, value: Any) -> bool:
    """Whether outputs or targets are a list with an entry for each sample, and not several tensors of a batch."""
    if not isinstance(value, list | tuple):
        return False
    is_stated = task.test_step is not None and (isinstance(value, list) or all(map(np.isscalar, value)))
    return is_stated or all(isinstance(entry, Mapping | str) for entry in value)


class MetricState:
    """The state of one metric, which collects batch after batch."""

    def __init__(self, metric: Metric, task: Task, device: torch.device) -> None:
        self._metric, self._task, self._of = metric, task, metric.of
        self._batches: list[Any] = []
        self._sizes: list[int] = []
        self._has_logits, self._numbers = False, 0
        self._classifies = any(".classification." in kind.__module__ for kind in type(metric.of).__mro__)
        self._leaves_gpu = device.type == "mps"  # it has no float64, which many metrics use
        if accumulates(metric.of):
            self._of = deepcopy(metric.of)
            self._of.reset()
            if isinstance(self._of, torch.nn.Module):
                for part in self._of.to(CPU if self._leaves_gpu else device).modules():
                    vars(part).update(_to_sync=False, sync_on_compute=False)  # other processes do not take part

    def add(self, outputs: Any, targets: Any, samples: int) -> None:
        self._sizes.append(samples)
        if (accumulates(self._of) or hasattr(outputs, "logits")) and not is_listed(self._task, outputs):
            outputs = logits_of(outputs)
        outputs = map_tensors(lambda one: one.float() if one.is_floating_point() else one, outputs)
        if self._leaves_gpu:
            outputs, targets = map_tensors(Tensor.cpu, (outputs, targets))
        if not accumulates(self._of):
            self._batches.append(map_tensors(Tensor.cpu, (outputs, targets)))
        elif not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)):
            self._of.update(outputs, targets)
        else:
            outputs = outputs.view_as(targets) if outputs.shape == (*targets.shape, 1) else outputs
            if self._classifies and targets.eq(targets.long()).all():
                targets = targets.long()  # torch's binary losses want real numbers
            self._update(outputs, targets)

    def _update(self, outputs: Tensor, targets: Tensor) -> None:
        """torchmetrics takes a batch with numbers from 0 to 1 for probabilities, which a few logits can be by chance.

        So such batches wait until another one shows what they are.
        """
        if not (self._classifies and outputs.is_floating_point()):
            self._of.update(outputs, targets)
            return
        self._has_logits = self._has_logits or not _within_one(outputs)
        self._numbers += outputs.numel()
        self._batches.append((outputs, targets))
        if self._has_logits or self._numbers > _SURELY_PROBABILITIES:
            self._flush()

    def _flush(self) -> None:
        for outputs, targets in self._batches:
            if self._has_logits and _within_one(outputs):
                self._of.update(outputs.sigmoid() if outputs.shape == targets.shape else outputs.softmax(1), targets)
            else:
                self._of.update(outputs, targets)
        self._batches = []

    def value(self) -> float:
        """If the metric gives several numbers, such as one for each class, their mean."""
        found = self._compute()
        if isinstance(found, Mapping):
            found = self._entry(found)
        if isinstance(found, tuple) or getattr(found, "ndim", 0) > 1:
            raise UserError(f"the metric '{self._metric.name}' must give one number, or one for each class")
        value = float(torch.as_tensor(found, dtype=torch.float64, device="cpu").mean())
        if self._metric.share and (value < 0 or value > 1):
            raise UserError(f"the metric '{self._metric.name}' is a share, so it must be from 0 to 1, not {value:g}")
        return value

    def _compute(self) -> Any:
        if accumulates(self._of):
            self._flush()
            return self._of.compute()
        outputs, targets = zip(*self._batches, strict=True)
        ignored = getattr(self._task.loss, "ignore_index", -100)
        is_padded = any(not one.is_floating_point() and one.eq(ignored).any() for one in tensors_in(targets))
        with redirected(CPU, self._task.traits.devices if self._task.traits else ()):
            return self._of(self._joined(outputs, 0, is_padded), self._joined(targets, ignored, is_padded))

    def _joined(self, batches: Sequence[Any], padding: int, may_pad: bool) -> Any:
        """The outputs or targets of all batches, as if they were one."""
        first, join = batches[0], partial(self._joined, padding=padding, may_pad=may_pad)
        if is_listed(self._task, first) and not self._are_whole(batches):
            return list(chain.from_iterable(batches))
        if type(first) is dict:
            return {key: join([batch[key] for batch in batches]) for key in first}
        if type(first) in (tuple, list):
            return type(first)(map(join, zip(*batches, strict=True)))
        columns = list(zip(*map(tensors_in, batches), strict=True))
        if not may_pad and any(len({part.shape[1:] for part in column}) > 1 for column in columns):
            raise UserError(
                f"the metric '{self._metric.name}' needs all outputs at once, but their shapes differ between "
                "batches: use one of torchmetrics, a Metric with one number per sample, or lists from test_step="
            )
        joined = (_concatenated(column, padding) for column in columns)
        return map_tensors(lambda _: next(joined), first)

    def _are_whole(self, batches: Sequence[Any]) -> bool:
        """Whether lists have tensors of whole batches, such as those of several heads, and not an entry per sample."""
        lengths = list(map(len, batches))
        if lengths == self._sizes or len(set(lengths)) > 1:
            return False
        pairs = zip(map(tensors_in, batches), self._sizes, strict=True)
        return all({one.shape[:1] for one in tensors} == {(size,)} for tensors, size in pairs)

    def _entry(self, results: Mapping[str, Any]) -> Any:
        """The result with the metric's name, or else a detector's mean average precision, or the only one."""
        keys = [self._metric.name.replace(" ", "_"), "map", *(results if len(results) == 1 else ())]
        if (key := next((key for key in keys if key in results), None)) is None:
            raise UserError(
                f"the metric '{self._metric.name}' gives {', '.join(map(str, results)):.100}: choose one number by "
                f"its name, as in metrics={{{next(iter(results), 'name')!r}: …}}"
            )
        found = tensor_of(results[key])
        return found[found >= 0] if "map" in results else found  # -1 means that there are no such objects


def _within_one(outputs: Tensor) -> bool:
    return not ((outputs < 0) | (outputs > 1)).any()


def _concatenated(parts: Sequence[Tensor], padding: int) -> Tensor:
    """Smaller parts are padded at their ends."""
    largest = [max(sizes) for sizes in zip(*(part.shape for part in parts), strict=True)]

    def padded(part: Tensor) -> Tensor:
        ends = [end for axis in range(part.dim() - 1, 0, -1) for end in (0, largest[axis] - part.shape[axis])]
        return F.pad(part, ends, value=padding) if any(ends) else part

    return torch.cat(list(map(padded, parts)))


class SiteMetricState(MetricState):
    """Leaves out what the samples do not define. torchmetrics gives 0 for it, such as the AUC of a missing class."""

    def __init__(self, metric: Metric, task: Task, device: torch.device) -> None:
        super().__init__(metric, task, device)
        self._counts: Tensor | None = None
        """[2, classes]: the samples that have each class or label, and those that do not"""

    def _update(self, outputs: Tensor, targets: Tensor) -> None:
        super()._update(outputs, targets)
        if not self._classifies:
            return
        if classes := getattr(self._of, "num_classes", None):
            ignored = getattr(self._of, "ignore_index", None)
            counted = targets.flatten() if ignored is None else targets[targets != ignored]
            positives = counted.bincount(minlength=classes)
            counts = torch.stack([positives, len(counted) - positives])
        else:
            labels = targets.transpose(0, 1).flatten(1) if hasattr(self._of, "num_labels") else targets.reshape(1, -1)
            counts = torch.stack([labels.eq(1).sum(1), labels.eq(0).sum(1)])
        self._counts = counts if self._counts is None else self._counts + counts

    def _compute(self) -> Any:
        try:
            with warnings.catch_warnings(action="ignore"):
                return super()._compute() if self._counts is None else self._where_defined(*self._counts.bool())
        except ValueError, ZeroDivisionError:  # as scikit-learn raises for a missing class
            return math.nan

    def _where_defined(self, positives: Tensor, negatives: Tensor) -> Any:
        defined = (positives | self._is(_WITHOUT_POSITIVES)) & (negatives | (not self._is(_WITH_NEGATIVES)))
        if not defined.any():
            return math.nan
        if defined.all() or getattr(self._of, "average", "micro") not in ("macro", "none", None):
            return super()._compute()
        self._of.average = "none"
        return super()._compute()[defined]

    def _is(self, endings: tuple[str, ...]) -> bool:
        return any(kind.__name__.endswith(endings) for kind in type(self._of).__mro__)
