"""Metrics of your own: means over samples, functions of all outputs and targets, and those of torchmetrics."""

import inspect
import math
import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from manyhands.config.own_code import name_of_class
from manyhands.errors import UserError
from manyhands.measures import Measure
from manyhands.tasks.batches import map_tensors, tensors_in

PerSample = Callable[[Any, Tensor], Tensor]
"""Compares the outputs of a model with the targets of a batch [b, …], and returns one number per sample, [b]."""

_LOWER = re.compile(
    r"\b(err(or)?|loss|distance|perplexity|entropy|kl|div(ergence)?|r?msl?e|mae|s?mape|nll|brier|ece|[wc]er)\b"
)
_HIGHER = re.compile(
    r"\b(acc(uracy)?|auc|auroc|f1|precision|recall|r2|m?iou|dice|score|corr(elation)?|psnr|ssim|bleu|right|correct)\b"
)
"""words in the names of metrics that tell which values are better"""


@dataclass(frozen=True, kw_only=True)
class Metric(Measure):
    """A measure of your own, e.g. ``Metric(name="error", of=distance, higher_is_better=False)``."""

    of: Any
    """compares outputs with targets. If it returns one number per sample, the metric is their mean. If it returns a
    single number, it gets the outputs and targets of all samples at once. It can also be a metric of torchmetrics"""
    finish: Callable[[float], float] | None = None
    """applied to the mean, e.g. ``math.exp`` for a perplexity"""
    whole: bool = False
    """whether ``of`` needs all samples at once; the trial before a run finds this out"""
    has_direction: bool = field(default=True, repr=False)
    """False if nothing has said whether higher is better"""

    def of_mean(self, mean: float) -> float:
        """The metric from the mean over the samples; NaN if there is none, such as the logarithm of 0."""
        if self.finish is None:
            return mean
        try:
            value = self.finish(mean)
        except (ArithmeticError, ValueError):  # also an overflow, such as the perplexity of a model that diverges
            return math.nan
        return float(value)


def as_measures(given: Any) -> tuple[Measure, ...]:
    """The metrics of a task from one, several, or a dict by name; raises UserError for other things."""
    if isinstance(given, Mapping) or hasattr(given, "items"):
        return tuple(_as_measure(one, str(name)) for name, one in given.items())
    return tuple(map(_as_measure, given if isinstance(given, tuple | list) else [given]))


def _as_measure(given: Any, name: str = "") -> Measure:
    if isinstance(given, Metric) and accumulates(given.of):
        lower = getattr(given.of, "higher_is_better", None) is False
        given = replace(given, whole=True, higher_is_better=given.higher_is_better and not lower)
    if isinstance(given, Measure):
        return replace(given, name=name) if name else given
    if not (callable(given) or accumulates(given)) or isinstance(given, type):
        raise UserError(f"a metric must be a function, a Metric or an object of torchmetrics, not {given!r:.60}")
    own = getattr(getattr(given, "func", given), "__name__", name_of_class(type(given)))
    own = "metric" if own == "<lambda>" else re.sub("[_-]+", " ", own).strip()
    if inspect.isfunction(given) and next(iter(inspect.signature(given).parameters), "") == "y_true":
        raise UserError(f"the metric '{own}' takes the targets first: call it from a function of (outputs, targets)")
    higher = getattr(given, "higher_is_better", None)
    for words in (name.lower().replace("_", " "), own.lower()):
        if higher is None and (_LOWER.search(words) or _HIGHER.search(words)):
            higher = not _LOWER.search(words)
    name = name or own
    known, share = higher is not None, name == "accuracy"
    return Metric(
        name=name, of=given, whole=True, higher_is_better=higher is not False, has_direction=known, share=share
    )


def accumulates(of: Any) -> bool:
    """Whether it takes batches one by one, as the metrics of torchmetrics do."""
    return not isinstance(of, type) and all(hasattr(of, method) for method in ("update", "compute", "reset"))


class Tally:
    """Computes a metric that needs all samples, from one batch after another."""

    def __init__(self, metric: Metric, device: torch.device) -> None:
        self._metric, self._of = metric, metric.of
        self._batches: list[Any] = []
        if accumulates(metric.of):
            self._of = deepcopy(metric.of)
            self._of.reset()
            if isinstance(self._of, torch.nn.Module):
                self._of.to(device)
                vars(self._of).update(_to_sync=False, sync_on_compute=False)  # other processes do not take part

    def add(self, outputs: Any, targets: Any) -> None:
        if not accumulates(self._of):
            self._batches.append(map_tensors(Tensor.cpu, (outputs, targets)))
            return
        if isinstance(outputs, Tensor) and isinstance(targets, Tensor):
            outputs = outputs.view_as(targets) if outputs.shape == (*targets.shape, 1) else outputs
            if ".classification." in type(self._of).__module__ and targets.eq(targets.long()).all():
                targets = targets.long()  # torch's binary losses want real numbers
        self._of.update(outputs, targets)

    def value(self) -> float:
        """If the metric gives several numbers, such as one for each class, their mean."""
        if accumulates(self._of):
            found = self._of.compute()
        else:
            columns = list(zip(*map(tensors_in, self._batches), strict=True))
            if any(len({part.shape[1:] for part in column}) > 1 for column in columns):
                raise UserError(
                    f"the metric '{self._metric.name}' needs all outputs at once, but their shapes differ between "
                    "batches: use one of torchmetrics, or a Metric with one number per sample"
                )
            joined = map(torch.cat, columns)
            found = self._of(*map_tensors(lambda _: next(joined), self._batches[0]))
        if isinstance(found, tuple | Mapping) or getattr(found, "ndim", 0) > 1:
            raise UserError(f"the metric '{self._metric.name}' must give one number, or one for each class")
        value = float(torch.as_tensor(found, dtype=torch.float64).mean())
        if self._metric.share and (value < 0 or value > 1):
            raise UserError(f"the metric '{self._metric.name}' is a share, so it must be from 0 to 1, not {value:g}")
        return value
