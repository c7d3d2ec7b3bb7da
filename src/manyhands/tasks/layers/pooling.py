"""Max pooling that is faster on CPUs. Built-in models use it, and the kernels know it."""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class MaxPool2x2(nn.Module):
    """Max pooling with windows of 2 × 2: [b, c, h, w] to [b, c, h // 2, w // 2].

    On processors this takes half the time of ``F.max_pool2d`` for small images and gives the same values. If a window
    contains its maximum twice, the gradient goes to one of them, which may be the other one than in ``F.max_pool2d``.
    Odd sizes, other memory layouts and other devices use that function.
    """

    def forward(self, images: Tensor) -> Tensor:
        height, width = images.shape[-2:]
        if images.device.type != "cpu" or height % 2 or width % 2 or not images.is_contiguous():
            return F.max_pool2d(images, 2)
        pooled: Tensor = _FastMaxPool2x2.apply(images)
        return pooled


class _FastMaxPool2x2(torch.autograd.Function):
    """The maximum of each pair of rows, then of each pair of columns."""

    @staticmethod
    def forward(ctx: Any, images: Tensor) -> Tensor:
        batch, channels, height, width = images.shape
        rows = images.view(batch, channels, height // 2, 2, width)
        upper, lower = rows.unbind(3)
        columns = torch.maximum(upper, lower).view(batch, channels, height // 2, width // 2, 2)
        left, right = columns.unbind(4)
        if ctx.needs_input_grad[0]:
            ctx.save_for_backward(upper >= lower, left >= right)
        return torch.maximum(left, right)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        from_upper, from_left = ctx.saved_tensors
        (gradient,) = gradients
        batch, channels, height, width = gradient.shape
        columns = gradient.new_empty(batch, channels, height, width, 2)
        _share(gradient, from_left, columns[..., 0], columns[..., 1])
        rows = gradient.new_empty(batch, channels, height, 2, 2 * width)
        _share(columns.view(batch, channels, height, 2 * width), from_upper, rows[:, :, :, 0], rows[:, :, :, 1])
        return rows.view(batch, channels, 2 * height, 2 * width)


def _share(gradient: Tensor, to_first: Tensor, first: Tensor, second: Tensor) -> None:
    """Write the gradient to ``first`` where ``to_first`` is true, else to ``second``, and 0 to the other one."""
    torch.mul(gradient, to_first, out=first)
    torch.sub(gradient, first, out=second)
