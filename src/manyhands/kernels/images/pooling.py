"""Max pooling, computed by `pooling.cpp`."""

import ctypes
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.images.layout import channels_last, empty_images
from manyhands.kernels.operands import KernelFunction
from manyhands.kernels.team import Team


class _PoolingArguments(Arguments):
    """``Pooling`` in `pooling.cpp`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "samples height width channels rows columns kernel stride padding"),
        *fields(ctypes.c_void_p, "x y chosen"),
    ]

    def forms(self) -> dict[str, TensorForm]:
        outputs = self.samples * self.rows * self.columns * self.channels
        return {
            "x": TensorForm(self.samples * self.height * self.width * self.channels, by_pixel=True),
            "y": TensorForm(outputs, by_pixel=True),
            "chosen": TensorForm(outputs, torch.int32, by_pixel=True),
        }


def max_pool(team: Team, x: Tensor, side: int, stride: int, padding: int) -> Tensor | None:
    """Compute ``F.max_pool2d`` for float32 images [b, c, h, w]; None if PyTorch would refuse the sizes."""
    samples, channels, height, width = x.shape
    rows, columns = ((size + 2 * padding - side) // stride + 1 for size in (height, width))
    if min(rows, columns, side) < 1 or 2 * padding > side:
        return None
    layer = _PoolingArguments(samples, height, width, channels, rows, columns, side, stride, padding)
    y: Tensor = _Pooling.apply(channels_last(x), team, layer)
    return y


class _Pooling(KernelFunction):
    @staticmethod
    def forward(ctx: Any, x: Tensor, team: Team, layer: _PoolingArguments) -> Tensor:
        y = empty_images(layer.samples, layer.channels, layer.rows, layer.columns)
        chosen = torch.empty_like(y, dtype=torch.int32)
        team.run("pool", layer, x=x, y=y, chosen=chosen)
        ctx.team, ctx.layer, ctx.shape = team, layer, x.shape
        ctx.save_for_backward(chosen)
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        (dy,), (chosen,) = gradients, ctx.saved_tensors
        if torch.is_grad_enabled():  # for second derivatives
            dx = dy.new_zeros(ctx.shape).flatten(2).scatter_add(2, chosen.flatten(2).long(), dy.flatten(2))
            return dx.view(ctx.shape), None, None
        dx = empty_images(*ctx.shape)
        ctx.team.run("pool_backward", ctx.layer, x=dx, y=channels_last(dy), chosen=channels_last(chosen))
        return dx, None, None
