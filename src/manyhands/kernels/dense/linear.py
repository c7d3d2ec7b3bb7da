"""Computes each dense layer of a training step as one function.

Autograd would make a dozen operators of it, mostly views, and a mode takes about 20 microseconds for each.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands.kernels.dense.layers import multiply
from manyhands.kernels.operands import Function, KernelFunction, is_eager, is_plain, takes_sums
from manyhands.kernels.team import Team


class WholeLinears(TorchFunctionMode):
    """The kernels compute ``F.linear`` and GPT-2's ``addmm`` inside a ``with`` block, and later their gradients."""

    def __init__(self, team: Team) -> None:
        super().__init__()
        self._team = team

    def __torch_function__(self, function: Function, types: Any, arguments: Any = (), options: Any = None) -> Any:
        layer: tuple[Any, ...] | None = None
        if function is F.linear and not options:
            layer = 1, *arguments
        elif function is torch.addmm and not options and len(arguments) == 3 and arguments[1].dim() == 2:
            layer = 0, *arguments[1:], arguments[0]
        if layer and _suits(*layer):
            with torch._C._DisableTorchDispatch():
                return _Linear.apply(self._team, *layer)
        return function(*arguments, **(options or {}))


def _suits(axis: int, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> bool:
    """``axis``: that of the weights which belongs to the inputs."""
    if not (is_plain(x) and is_plain(weight) and weight.dim() == 2 and x.shape[-1:] == (weight.shape[axis],)):
        return False
    has_tangents = torch.autograd.forward_ad._current_level >= 0
    bias_suits = bias is None or (is_plain(bias) and bias.shape == (weight.shape[1 - axis],))
    return bias_suits and is_eager() and not has_tangents


class _Linear(KernelFunction):
    @staticmethod
    def forward(ctx: Any, team: Team, axis: int, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        ctx.team, ctx.axis, ctx.shape = team, axis, x.shape
        ctx.save_for_backward(x if weight.requires_grad else None, weight)
        y = multiply(team, _rows(x), weight.T if axis else weight, (*x.shape[:-1], weight.shape[1 - axis]))
        return y if bias is None else y.add_(bias)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        with torch._C._DisableTorchDispatch():
            (x, weight), dy, team = ctx.saved_tensors, _rows(gradients[0]), ctx.team
            _, _, needs_x, needs_weight, *needs_bias = ctx.needs_input_grad
            uses_kernels = is_plain(dy) and is_eager() and not torch.is_grad_enabled()  # no second derivatives
            dx = dweight = None
            if needs_x:
                factor = weight if ctx.axis else weight.T
                dx = multiply(team, dy, factor, ctx.shape) if uses_kernels else (dy @ factor).view(ctx.shape)
            if needs_weight:
                left, right = (dy.T, _rows(x)) if ctx.axis else (_rows(x).T, dy)
                if not uses_kernels:
                    dweight = left @ right
                elif takes_sums(weight):
                    multiply(team, left, right, weight.shape, added_to=weight.grad)
                else:
                    dweight = multiply(team, left, right, weight.shape)
            return None, None, dx, dweight, *(dy.sum(0) if needed else None for needed in needs_bias)


def _rows(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1, tensor.shape[-1])
