"""Batch norm over the batches of all workers, on any cluster and device."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.utils.pytorch.tensors import to_float64


class SyncBatchNorm(nn.SyncBatchNorm):
    """Replaces that of torch, which needs GPUs, and takes all processes for workers, also the servers."""

    sum_over_workers: Callable[[Tensor], Tensor] | None = None
    """None: this is ordinary batch norm"""

    def forward(self, input: Tensor) -> Tensor:
        if not (self.training and self.sum_over_workers):
            return nn.modules.batchnorm._BatchNorm.forward(self, input)
        values: Tensor = input.float()
        shape = (-1, *[1] * (input.dim() - 2))
        variance, mean = map(to_float64, torch.var_mean(values, [0, *range(2, input.dim())], correction=0))
        sums = torch.cat([mean, variance + mean.square(), mean.new_ones(1)]) * (input.numel() // self.num_features)
        sums = _Sum.apply(sums, self.sum_over_workers)
        mean, squares = (sums[:-1] / sums[-1]).chunk(2)
        mean, variance = mean.to(values), (squares - mean.square()).to(values)
        self._track(mean, variance * (sums[-1] / (sums[-1] - 1)).to(values))
        values = (values - mean.view(shape)) * (variance + self.eps).rsqrt().view(shape)
        values = values if self.weight is None else values * self.weight.view(shape)
        values = values if self.bias is None else values + self.bias.view(shape)
        output: Tensor = values.to(input.dtype)
        return output

    @torch.no_grad()
    def _track(self, mean: Tensor, variance: Tensor) -> None:
        if self.track_running_stats and self.running_mean is not None and self.running_var is not None:
            assert self.num_batches_tracked is not None
            self.num_batches_tracked += 1
            share = 1 / int(self.num_batches_tracked) if self.momentum is None else self.momentum
            self.running_mean.lerp_(mean.to(self.running_mean), share)
            self.running_var.lerp_(variance.to(self.running_var), share)


class _Sum(torch.autograd.Function):
    """Each worker's loss depends on the sum, so the gradient of each term is a sum too."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, add_up: Callable[[Tensor], Tensor]) -> Tensor:
        context.add_up = add_up
        return add_up(tensor)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return context.add_up(gradient), None


def with_own_norms(module: nn.Module) -> nn.Module:
    """The model, with this class in place of torch's. A subclass, such as that of timm, keeps its own code."""
    for layer in module.modules():
        if isinstance(layer, nn.SyncBatchNorm) and not isinstance(layer, SyncBatchNorm):
            kind = type(layer)
            derived = kind is not nn.SyncBatchNorm and type(
                kind.__name__, (kind, SyncBatchNorm), {"__module__": __name__}
            )
            layer.__class__ = derived or SyncBatchNorm
    return module
