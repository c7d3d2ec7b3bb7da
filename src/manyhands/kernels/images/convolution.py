"""Convolutions and dense layers, computed by `winograd.cpp` and `direct.cpp`."""

import ctypes
from functools import lru_cache
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.images.layout import channels_last, empty_images
from manyhands.kernels.images.updates import clear
from manyhands.kernels.operands import KernelFunction, differentiable_gradients, takes_sums
from manyhands.kernels.team import PANEL, Team

WINOGRAD = {(3, 1): 1, (3, 2): 3, (5, 1): 3}
"""by the side of the weights and the stride: the shortest side of the outputs for which it pays"""


class _ConvolutionArguments(Arguments):
    """``Convolution`` in `convolution.h`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "samples height width inputs rows columns outputs kernel stride top left tile"),
        *fields(ctypes.c_void_p, "x weight bias y dy dx dweight dbias"),
    ]

    def forms(self) -> dict[str, TensorForm]:
        x = self.samples * self.height * self.width * self.inputs
        y = self.samples * self.rows * self.columns * self.outputs
        return _forms(x, y, self.kernel**2 * self.inputs, self.outputs)


@lru_cache(maxsize=1024)
def _forms(x_size: int, y_size: int, patch: int, outputs: int) -> dict[str, TensorForm]:
    x, y = TensorForm(x_size, by_pixel=True), TensorForm(y_size, by_pixel=True)
    weight, bias = TensorForm(outputs * (patch + -patch % PANEL)), TensorForm(outputs)
    return {"x": x, "dx": x, "y": y, "dy": y, "weight": weight, "dweight": weight, "bias": bias, "dbias": bias}


def convolve(
    team: Team, x: Tensor, weight: Tensor, bias: Tensor | None, stride: int, padding: tuple[int, int]
) -> Tensor | None:
    """Compute ``F.conv2d`` for float32 images [b, c, h, w]; None if no kernel suits the layer."""
    (samples, inputs, height, width), (outputs, _, side, _), (top, left) = x.shape, weight.shape, padding
    rows, columns = (height + 2 * top - side) // stride + 1, (width + 2 * left - side) // stride + 1
    if weight.shape[1:] != (inputs, side, side) or outputs % PANEL or min(rows, columns) < 1 or max(padding) >= side:
        return None
    tile = 0
    if inputs < PANEL and not x.requires_grad:
        x, top, left = F.pad(x, (left, left, top, top)), 0, 0
        weight = F.pad(weight.permute(0, 2, 3, 1).flatten(1), (0, -inputs * side**2 % PANEL))
    elif inputs % PANEL:
        return None
    elif side > 1:
        if (side, stride) not in WINOGRAD or min(rows, columns) < WINOGRAD[side, stride]:
            return None
        tile = 2 if min(rows, columns) <= 2 else 4
    layer = _ConvolutionArguments(samples, *x.shape[2:], inputs, rows, columns, outputs, side, stride, top, left, tile)
    y: Tensor = _Convolution.apply(channels_last(x), weight.contiguous(), bias, team, layer)
    return y


def dense(team: Team, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor | None:
    """Compute ``F.linear`` for float32 vectors [b, c]; None if no kernel suits the layer."""
    outputs, inputs = weight.shape
    if inputs % PANEL or outputs % PANEL or x.shape[1] != inputs:
        return None
    layer = _ConvolutionArguments(len(x), 1, 1, inputs, 1, 1, outputs, 1, 1)
    y: Tensor = _Convolution.apply(x.contiguous(), weight.contiguous(), bias, team, layer)
    return y


class _Convolution(KernelFunction):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, team: Team, layer: _ConvolutionArguments
    ) -> Tensor:
        ctx.team, ctx.layer, ctx.kernel = team, layer, "winograd" if layer.tile else "direct"
        shape = (layer.samples, layer.outputs, layer.rows, layer.columns)[: x.dim()]
        y = empty_images(*shape)
        team.run(ctx.kernel, layer, x=x, weight=weight, bias=bias, y=y)
        ctx.save_for_backward(x, weight, bias)
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, bias = ctx.saved_tensors
        dy, layer = channels_last(gradients[0]), ctx.layer
        if torch.is_grad_enabled():
            x, weight = x.view_as(x), weight.view_as(weight)  # only this use counts, also if x depends on the weight
            bias = None if bias is None else bias.view_as(bias)
            return *differentiable_gradients(_with_pytorch(x, weight, bias, layer), (x, weight, bias), dy), None, None
        needs_x, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        x = channels_last(x)
        dx = torch.empty_like(x) if needs_x else None
        if dx is not None and layer.stride > 1 and not (layer.top and layer.left):  # some pixels have no effect
            clear(ctx.team, dx, 0.0)
        in_place = needs_weight and takes_sums(weight)
        dweight = None
        if in_place:
            dweight = weight.grad
        elif needs_weight:
            dweight = weight.new_zeros(weight.shape)
        dbias = torch.zeros_like(bias) if needs_bias else None
        ctx.team.run(ctx.kernel, layer, x=x, weight=weight.contiguous(), dy=dy, dx=dx, dweight=dweight, dbias=dbias)
        return dx, None if in_place else dweight, dbias, None, None


def _with_pytorch(x: Tensor, weight: Tensor, bias: Tensor | None, layer: _ConvolutionArguments) -> Tensor:
    if x.dim() == 2:
        return F.linear(x, weight, bias)
    if weight.dim() == 2:
        patch = layer.kernel, layer.kernel, layer.inputs
        weight = weight[:, : layer.kernel**2 * layer.inputs].reshape(-1, *patch).permute(0, 3, 1, 2)
    return F.conv2d(x.contiguous(), weight.contiguous(), bias, layer.stride, (layer.top, layer.left))
