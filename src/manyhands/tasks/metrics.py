"""Metrics of your own: means over samples, functions of all outputs and targets, and those of torchmetrics."""

import inspect
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from manyhands.tasks.keras_models import is_of_keras
from manyhands.utils.config.unstated import is_unstated, unstated
from manyhands.utils.errors import UserError
from manyhands.utils.measures import Measure
from manyhands.utils.user_code.own_code import name_of_class
from manyhands.utils.user_code.signatures import signature

PerSample = Callable[[Any, Tensor], Tensor]
"""Compares the outputs of a model with the targets of a batch [b, …], and returns one number per sample, [b]."""

_LOWER = re.compile(
    r"\b(err(or)?|loss|distance|perplexity|entropy|kl|div(ergence)?|r?msl?e|mae|s?mape|nll|brier|ece|[wc]er)\b"
)
_HIGHER = re.compile(
    r"\b(acc(uracy)?|auc|auroc|f1|precision|recall|r2|m?iou|dice|corr(elation)?|psnr|ssim|bleu|right|correct|reward)\b"
)
"""words in the names of metrics that tell which values are better"""
_REVERSED = re.compile(
    r"\b(neg(ative|ated)?|minus|inv(erse|erted)?|not|non?|drop|gap|diff(erence)?|reduction|gain|within|below|std|var(iance)?"
    r"|deviation|disparity|degradation|decrease|improvement|similarity|skill|explained|d2)\b|^1? ?-"
)
"""and words that may turn them around"""
_UNSTATED = unstated(True)


@dataclass(frozen=True, kw_only=True)
class Metric(Measure):
    """A measure of your own, e.g. ``Metric(name="error", of=distance, higher_is_better=False)``."""

    higher_is_better: bool = _UNSTATED
    """whether higher values are better. By default, this is taken from torchmetrics, or guessed from a word such as
    "error" in the metric's name. If neither tells the direction, you cannot use the metric for ``--keep best`` or to
    stop a run"""
    of: Any
    """a function of the outputs and targets, or a metric of torchmetrics. If the function returns one number per
    sample, the metric is their mean. A function that returns a single number is called once, with all samples"""
    finish: Callable[[float], float] | None = None
    """a function that is applied to the mean, e.g. ``math.exp`` for a perplexity"""
    whole: bool = False
    """whether ``of`` needs all samples at once; the trial before a run finds this out"""
    has_direction: bool = field(default=True, repr=False)
    """False if nothing has said whether higher is better"""

    def __post_init__(self) -> None:
        higher = self._direction() if is_unstated(self.higher_is_better) else self.higher_is_better
        known = higher is not None and (self.has_direction or not higher)
        vars(self).update(higher_is_better=higher is None or bool(higher), has_direction=known)

    def _direction(self) -> bool | None:
        """Whether higher is better; None unless something says so, and nothing contradicts it."""
        keeps_order = self.finish in (None, math.exp, math.sqrt, math.log)
        if keeps_order and isinstance(stated := getattr(self.of, "higher_is_better", None), bool):
            return stated
        if self.name == "accuracy":
            return True
        names = [str(self.name).lower().replace("_", " "), _name_of(self.of).lower() * keeps_order]
        said = {higher for name in names for higher in _directions_in(name)}
        return said.pop() if len(said) == 1 else None

    def of_mean(self, mean: float) -> float:
        """The metric from the mean over the samples; NaN if there is none, such as the logarithm of 0."""
        if self.finish is None:
            return mean
        try:
            value = self.finish(mean)
        except ArithmeticError, ValueError:  # also an overflow, such as the perplexity of a model that diverges
            return math.nan
        return float(value)


def _directions_in(name: str) -> set[bool]:
    """What the words of a name say about whether higher is better: nothing, one answer, or both."""
    name = re.split(" at |@", name)[0]  # "fpr at 95 recall" is no recall
    if _REVERSED.search(name):
        return {True, False}
    if name.endswith((" loss", " error")):  # "dice loss"
        return {False}
    return {higher for higher, words in ((True, _HIGHER), (False, _LOWER)) if words.search(name)}


def as_measures(given: Any) -> tuple[Measure, ...]:
    """The metrics of a task from one, several, or a dict by name; raises UserError for other things."""
    if isinstance(given, Mapping) or hasattr(given, "items"):
        return tuple(_as_measure(one, str(name)) for name, one in given.items())
    return tuple(map(_as_measure, given if isinstance(given, tuple | list) else [given]))


def _as_measure(given: Any, name: str = "") -> Measure:
    if is_of_keras(given.of if isinstance(given, Metric) else given):
        raise UserError("metrics= takes no metric of Keras: give it to model.compile")
    if isinstance(given, Metric) and accumulates(given.of):
        given = replace(given, whole=True)
    if isinstance(given, Measure):
        return replace(given, name=name) if name else given
    if not (callable(given) or accumulates(given)) or isinstance(given, type):
        raise UserError(f"a metric must be a function, a Metric or an object of torchmetrics, not {given!r:.60}")
    own = _name_of(given)
    if inspect.isfunction(given) and next(iter(signature(given).parameters), "") == "y_true":
        raise UserError(f"the metric '{own}' takes the targets first: call it from a function of (outputs, targets)")
    return Metric(name=name or own, of=given, whole=True, share=(name or own) == "accuracy")


def _name_of(function: Any) -> str:
    name = getattr(getattr(function, "func", function), "__name__", name_of_class(type(function)))
    return "metric" if name == "<lambda>" else re.sub("[_-]+", " ", name).strip()


def require_direction(metric: Measure) -> None:
    """Raise UserError if it is not certain which values of a metric are better."""
    if isinstance(metric, Metric) and not metric.has_direction:
        raise UserError(
            f"manyhands cannot tell whether a higher '{metric.name}' is better: write Metric(name=…, of=…, "
            "higher_is_better=…)"
        )


def accumulates(of: Any) -> bool:
    """Whether it takes batches one by one, as the metrics of torchmetrics do."""
    return not isinstance(of, type) and all(hasattr(of, method) for method in ("update", "compute", "reset"))
