"""Sees how a loss is computed, however deep in the user's code: what it is a mean over, and what it compares."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands.learner.torch_losses import CLASS, TORCH_LOSSES

_LOSSES = {function for function, loss in TORCH_LOSSES.items() if loss.is_weighed}
_OVER_CLASSES = {function for function in _LOSSES if TORCH_LOSSES[function].decides == CLASS}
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


class LossCalls(TorchFunctionMode):
    """Notes the calls of torch's losses inside a ``with`` block, and other operations that give a scalar."""

    def __init__(self) -> None:
        super().__init__()
        self._losses: list[_Call] = []
        self._scalars: dict[int, _Call] = {}
        """by the id of the result"""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        result = function(*arguments, **(options or {}))
        if function in _LOSSES or (function in _REDUCTIONS and arguments and not result.dim()):
            call = _Call(function, dict(zip(("input", "target"), arguments, strict=False)) | (options or {}), result)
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


def _denominator(call: _Call) -> float:
    """What torch has divided the sum of the losses by."""
    targets, weights = call.arguments["target"], call.arguments.get("weight")
    if call.function not in _OVER_CLASSES:
        return float(targets.numel())
    if targets.is_floating_point():  # probabilities of the classes
        return float(targets.numel() // call.arguments["input"].shape[min(1, targets.dim() - 1)])
    counted = targets[targets != call.arguments.get("ignore_index", -100)]
    return float(counted.numel() if weights is None else weights[counted].sum())
