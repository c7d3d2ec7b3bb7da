"""Sees how a loss is computed, however deep in the user's code: what it is a mean over, and what it compares."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands.learner.torch_losses import CLASS, TORCH_LOSSES, Values
from manyhands.tasks.samples.labels import LabelCoding

_LOSSES = {function for function, loss in TORCH_LOSSES.items() if loss.is_weighed}
_OVER_CLASSES = {function for function in _LOSSES if TORCH_LOSSES[function].decides == CLASS}
_DECIDING = {function for function, loss in TORCH_LOSSES.items() if loss.decides}
_SUMS, _MEANS = {torch.sum, Tensor.sum}, {torch.mean, Tensor.mean}
_DIVISIONS = {torch.div, Tensor.div, Tensor.__truediv__}
_REDUCTIONS = _SUMS | _MEANS | _DIVISIONS


class _Call(NamedTuple):
    function: Callable[..., Any]
    arguments: dict[str, Any]
    """the first two are called input and target"""
    result: Tensor

    @property
    def sums(self) -> bool:
        return self.function in _SUMS or self.arguments.get("reduction") == "sum"


class LossPair(NamedTuple):
    """The outputs and targets that one of torch's losses for classes has got."""

    outputs: Tensor
    targets: Tensor
    decides: str
    """as in `TorchLoss`"""
    takes: Values
    """what the loss takes as outputs"""
    no: float
    """the target that says no, if each output is a decision"""
    ignored: int
    """the class that the loss ignores"""
    weights: Tensor | None
    """the weight of each decision. A label with a weight of 0 is unknown"""

    @classmethod
    def of(cls, function: Callable[..., Any], arguments: dict[str, Any]) -> "LossPair":
        loss, targets = TORCH_LOSSES[function], arguments["target"]
        return cls(
            outputs=arguments["input"],
            targets=targets.exp() if arguments.get("log_target") else targets,
            decides=loss.decides,
            takes=loss.outputs,
            no=-1.0 if loss.targets == Values.SIGNS else 0.0,
            ignored=arguments.get("ignore_index", -100),
            weights=None if loss.decides == CLASS else arguments.get("weight"),
        )

    @property
    def width(self) -> int:
        """The number of outputs for a sample; 0 unless they are [b] or [b, outputs]."""
        if self.outputs.dim() == 2:
            return self.outputs.shape[1]
        return int(self.outputs.dim() == 1 and self.decides != CLASS)

    def classes(self, coding: LabelCoding) -> tuple[Tensor, Tensor]:
        """Return the true and the predicted classes, as `LabelCoding` does. An ignored target has the class -1."""
        outputs, targets = self._in_rows(coding)
        true = coding.classes_of(targets)
        if not targets.is_floating_point():
            true = true.masked_fill(true == self.ignored, -1)
        if self.weights is not None and coding.threshold is not None:
            true = true.masked_fill((self.weights == 0).expand_as(self.targets).reshape(true.shape), -1)
        return true, coding.predicted(outputs)

    def has_hard_labels(self, coding: LabelCoding) -> bool:
        """Whether all targets that count are exactly labels of this ``coding``."""
        _, targets = self._in_rows(coding)
        if not targets.is_floating_point():  # torch refuses an unknown class
            return True
        if self.weights is not None:
            targets = targets.masked_fill((self.weights == 0).expand_as(self.targets).reshape(targets.shape), coding.no)
        return coding.are_hard(targets)

    def _in_rows(self, coding: LabelCoding) -> tuple[Tensor, Tensor]:
        """Return both with a row for each sample. ``squeeze`` leaves a single sample without one."""
        outputs = self.outputs.reshape(-1, coding.outputs)
        has_a_target_for_each_output = self.targets.numel() == outputs.numel()
        return outputs, self.targets.reshape(outputs.shape if has_a_target_for_each_output else -1)


class LossCalls(TorchFunctionMode):
    """Notes the calls of torch's losses inside a ``with`` block, and other operations that give a scalar."""

    def __init__(self) -> None:
        super().__init__()
        self._losses: list[_Call] = []
        self._scalars: dict[int, _Call] = {}
        """by the id of the result"""
        self.pairs: list[LossPair] = []
        """of the losses for classes, in the order of their calls"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        result = function(*arguments, **(options or {}))
        if function in _DECIDING:
            self.pairs.append(LossPair.of(function, _by_name(arguments, options)))
        if function in _LOSSES or (function in _REDUCTIONS and arguments and not result.dim()):
            call = _Call(function, _by_name(arguments, options), result)
            self._scalars[id(result)] = call
            if function in _LOSSES:
                self._losses.append(call)
        return result

    @property
    def over_classes(self) -> bool:
        """Whether a cross-entropy was computed."""
        return any(call.function in _OVER_CLASSES for call in self._losses)

    @property
    def counts_unevenly(self) -> bool:
        """Whether a loss has class weights or ignores a class of its own, or a sum is divided by a computed count."""
        options = [call.arguments for call in self._losses if call.function in _OVER_CLASSES]
        divisors = [call.arguments.get("target") for call in self._scalars.values() if call.function in _DIVISIONS]
        by_class = any(one.get("weight") is not None or one.get("ignore_index", -100) != -100 for one in options)
        return by_class or any(isinstance(divisor, Tensor) for divisor in divisors)

    def compared(self, loss: Tensor, main: Any) -> tuple[Tensor | None, Tensor | None]:
        """The outputs and targets of the only call of a loss; None if there are several, or none.

        ``main``: the first output of the model, if it has several. A term of the loss for another one does not count.
        """
        if len(self._losses) != 1:
            return None, None
        _, arguments, result = self._losses[0]
        outputs, targets = arguments["input"], arguments["target"]
        aside = isinstance(main, Tensor) and result is not loss and outputs is not main and outputs._base is not main
        return (None, None) if aside else (outputs, targets)

    def weight(self, loss: Tensor) -> tuple[float | None, bool]:
        """What a loss is a mean over, None if that is unknown; and whether it is a sum instead."""
        if loss.is_meta:
            return None, False
        if last := self._scalars.get(id(loss)):
            first, second = last.arguments["input"], last.arguments.get("target")
            if last.sums and last.function in _LOSSES:
                return None, True
            if last.function in _MEANS and first.dim():
                return float(first.numel()), False
            is_count = second is not None and not getattr(second, "requires_grad", False)
            if last.function in _DIVISIONS and is_count and (above := self._scalars.get(id(first))) and above.sums:
                return float(last.arguments["target"]), False
        if {call.arguments.get("reduction") for call in self._losses} != {"mean"}:
            return None, False
        weights = {_denominator(call) for call in self._losses}
        return weights.pop() if len(weights) == 1 else None, False


def _by_name(arguments: Any, options: Any) -> dict[str, Any]:
    return dict(zip(("input", "target"), arguments, strict=False)) | (options or {})


def _denominator(call: _Call) -> float:
    """What torch has divided the sum of the losses by."""
    targets, weights = call.arguments["target"], call.arguments.get("weight")
    if call.function not in _OVER_CLASSES:
        return float(targets.numel())
    if targets.is_floating_point():  # probabilities of the classes
        return float(targets.numel() // call.arguments["input"].shape[min(1, targets.dim() - 1)])
    counted = targets[targets != call.arguments.get("ignore_index", -100)]
    return float(counted.numel() if weights is None else weights[counted].sum())
