"""Batch norm and group norm, computed by `norm.cpp` together with a sum and a ReLU that follow."""

import ctypes
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, Self

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.kernels.addresses import Arguments, TensorForm, fields
from manyhands.kernels.images.layout import channels_last, empty_images
from manyhands.kernels.operands import KernelFunction, differentiable_gradients
from manyhands.kernels.team import PANEL, Team


class _NormArguments(Arguments):
    """``Norm`` in `norm.cpp`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "samples pixels channels groups measures"),
        *fields(ctypes.c_double, "epsilon momentum"),
        *fields(ctypes.c_void_p, "running_mean running_variance moments x gain bias other y passed"),
        *fields(ctypes.c_void_p, "dy dx dgain dbias dother"),
    ]

    def forms(self) -> dict[str, TensorForm]:
        return _forms(self.samples * self.pixels, self.channels, self.samples if self.groups else 1)


@lru_cache(maxsize=1024)
def _forms(pixels: int, channels: int, sets_of_moments: int) -> dict[str, TensorForm]:
    images, vector = TensorForm(pixels * channels, by_pixel=True), TensorForm(channels)
    return {
        **dict.fromkeys(("x", "other", "y", "dy", "dx", "dother"), images),
        **dict.fromkeys(("running_mean", "running_variance", "gain", "bias", "dgain", "dbias"), vector),
        "moments": TensorForm(2 * channels * sets_of_moments),
        "passed": TensorForm(pixels * channels // PANEL, torch.int16),
    }


@dataclass(eq=False)
class Norm:
    """``norm(x)``, plus ``other`` if there is one, and perhaps a ReLU of that.

    `output` gives the tensor of the result, and `fill` computes its values later, when it is known what follows.
    """

    team: Team
    arguments: _NormArguments
    moments: Tensor
    x: Tensor
    gain: Tensor
    bias: Tensor
    other: Tensor | None = None

    @classmethod
    def of(
        cls,
        team: Team,
        x: Tensor,
        gain: Tensor | None,
        bias: Tensor | None,
        epsilon: float,
        *,
        groups: int = 0,
        running: tuple[Tensor | None, Tensor | None] = (None, None),
        momentum: float = 0.0,
        measures: bool = True,
    ) -> Self:
        """Prepare to normalize float32 images [b, c, h, w].

        If it ``measures`` their mean and variance, it updates the ``running`` ones now.
        """
        x, (samples, channels, height, width) = channels_last(x), x.shape
        arguments = _NormArguments(samples, height * width, channels, groups, measures, epsilon, momentum)
        moments = x.new_empty(samples if groups else 1, 2, channels)
        team.run("moments", arguments, x=x, moments=moments, running_mean=running[0], running_variance=running[1])
        if gain is None:
            gain = x.new_ones(channels)
        if bias is None:
            bias = x.new_zeros(channels)
        return cls(team, arguments, moments, x, gain, bias)

    def output(self, replaced: Tensor | None = None) -> Tensor:
        """A tensor with its place in the backward pass, but no values. It can be one that is ``replaced`` in place."""
        y: Tensor = _Norm.apply(replaced, self.x, self.gain, self.bias, self.other, self)
        return y

    def fill(self, y: Tensor, *, relu: bool = False) -> Tensor:
        """Compute the values of its `output`."""
        passed = y.new_empty(y.numel() // PANEL, dtype=torch.int16) if relu else None
        inputs = {"x": self.x, "moments": self.moments, "gain": self.gain, "bias": self.bias, "other": self.other}
        self.team.run("norm", self.arguments, **inputs, y=y, passed=passed)
        if y.grad_fn:
            y.grad_fn.passed = passed  # type: ignore[attr-defined]
        return y


class _Norm(KernelFunction):
    @staticmethod
    def forward(
        ctx: Any, y: Tensor | None, x: Tensor, gain: Tensor, bias: Tensor, other: Tensor | None, norm: Norm
    ) -> Tensor:
        ctx.team, ctx.arguments, ctx.moments, ctx.passed = norm.team, norm.arguments, norm.moments, None
        ctx.save_for_backward(x, gain, bias)
        ctx.set_materialize_grads(False)
        if y is None:
            y = empty_images(*x.shape)
            # Code that reads the memory without asking PyTorch must not get plausible numbers.
            ctypes.memset(y.data_ptr(), 0xFF, 4 * x.shape[1])  # NaN
        else:
            ctx.mark_dirty(y)
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if gradients[0] is None:  # its output was replaced
            return (None,) * 6
        (x, gain, bias), dy, passed = ctx.saved_tensors, channels_last(gradients[0]), ctx.passed
        adds = ctx.needs_input_grad[4]
        if torch.is_grad_enabled():
            if passed is not None:
                bits = passed[:, None] >> torch.arange(PANEL, dtype=torch.int64, device=passed.device) & 1
                dy = dy * bits.view(len(x), *x.shape[2:], -1).permute(0, 3, 1, 2)
            x, gain, bias = (one.view_as(one) for one in (x, gain, bias))  # only this use of each counts
            y = _with_pytorch(x, ctx.arguments, ctx.moments) * gain[:, None, None] + bias[:, None, None]
            return None, *differentiable_gradients(y, (x, gain, bias), dy), dy if adds else None, None
        x = channels_last(x)
        # A recorded step begins with zero gradients, and is dropped if writing over them changes its result.
        in_place = ctx.team.recorder and all(one.is_leaf and one.grad is not None for one in (gain, bias))
        dgain, dbias = (gain.grad, bias.grad) if in_place else map(torch.empty_like, (gain, bias))
        dx = torch.empty_like(x)
        dother = torch.empty_like(x) if adds and passed is not None else None
        results = {"dx": dx, "dgain": dgain, "dbias": dbias, "dother": dother}
        ctx.team.run(
            "norm_backward", ctx.arguments, x=x, moments=ctx.moments, gain=gain, passed=passed, dy=dy, **results
        )
        if in_place:
            dgain = dbias = None
        return None, dx, dgain, dbias, dy if adds and passed is None else dother, None


def _with_pytorch(x: Tensor, norm: _NormArguments, moments: Tensor) -> Tensor:
    if norm.groups:
        return F.group_norm(x.contiguous(), norm.groups, eps=norm.epsilon)
    if norm.measures:
        return F.batch_norm(x, None, None, training=True, eps=norm.epsilon)
    return (x - moments[0, 0, :, None, None]) * moments[0, 1, :, None, None]
