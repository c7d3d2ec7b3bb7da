"""A ReLU on all threads, computed by `relu.cpp`."""

import ctypes
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.images.layout import channels_last
from manyhands.kernels.operands import KernelFunction
from manyhands.kernels.team import Team

LEAST = 2**16
"""numbers for which the kernel pays"""


class _GateArguments(Arguments):
    """``Gate`` in `relu.cpp`."""

    _fields_: ClassVar = [("size", ctypes.c_int64), *fields(ctypes.c_void_p, "signs values result")]

    def forms(self) -> dict[str, TensorForm]:
        return dict.fromkeys(("signs", "values", "result"), TensorForm(self.size, by_pixel=True))


def relu(team: Team, x: Tensor) -> Tensor | None:
    """Compute ``F.relu`` for float32 images [b, c, h, w]; None if they are few or have another layout."""
    if x.numel() < LEAST or not x.is_contiguous(memory_format=torch.channels_last):
        return None
    y: Tensor = _ReLU.apply(x, team)
    return y


def _gate(team: Team, signs: Tensor, values: Tensor) -> Tensor:
    result = torch.empty_like(signs)
    team.run("gate", _GateArguments(signs.numel()), signs=signs, values=values, result=result)
    return result


class _ReLU(KernelFunction):
    @staticmethod
    def forward(ctx: Any, x: Tensor, team: Team) -> Tensor:
        ctx.team, y = team, _gate(team, x, x)
        ctx.save_for_backward(y)
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        (dy,), (y,) = gradients, ctx.saved_tensors
        if torch.is_grad_enabled():  # for second derivatives
            return dy.masked_fill(y <= 0, 0), None
        return _gate(ctx.team, y, channels_last(dy)), None
