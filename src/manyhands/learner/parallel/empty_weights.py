"""Copies a worker's layers to its device without the weights that it will get from a vector."""

from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor, nn

from manyhands.utils.pytorch.paging import resident_copy
from manyhands.utils.pytorch.tensors import statistics_buffers


def absent(tensor: Tensor, device: torch.device | None = None) -> Tensor:
    """What stands for a tensor that another worker has. It takes no memory, and whatever depends on it is NaN."""
    value = torch.nan if tensor.is_floating_point() else 0
    return torch.full((), value, dtype=tensor.dtype, device=device or tensor.device).expand(tensor.shape)


def is_frozen_matrix(tensor: Tensor) -> bool:
    """Whether it is a frozen parameter that is worth sharding. Biases and the scales of norms are not."""
    return _is_dense_parameter(tensor) and not tensor.requires_grad and tensor.dim() > 1


def _is_dense_parameter(tensor: Tensor) -> bool:
    """Subclasses of Parameter, such as quantised weights, are more than their numbers."""
    is_subclass = nn.Parameter in type(tensor).__mro__[1:]
    return isinstance(tensor, nn.Parameter) and not is_subclass and tensor.layout == torch.strided


@dataclass(eq=False)
class EmptyWeights:
    """Makes the tensors of a copy of a ``model`` with empty weights, for `copy_of`: trainable ones become `absent`."""

    model: nn.Module
    device: torch.device
    shards_frozen: bool = False
    """whether frozen matrices become absent too"""
    borrows_frozen: bool = False
    """whether the other frozen parameters stay in the memory of the model"""
    frozen: dict[Tensor, Tensor] = field(default_factory=dict)
    """the values of each absent matrix"""

    @cached_property
    def _statistics(self) -> set[Tensor]:
        return set(statistics_buffers(self.model))

    def __call__(self, tensor: Tensor) -> Tensor:
        data = tensor.detach()
        if not isinstance(tensor, nn.Parameter):
            return resident_copy(data, self.device)
        if not _is_dense_parameter(tensor):
            return deepcopy(tensor)
        if tensor.requires_grad:
            return self.absent(tensor)
        is_constant = tensor not in self._statistics
        if is_constant and self.shards_frozen and is_frozen_matrix(tensor):
            self.frozen[copy := self.absent(tensor)] = data
            return copy
        return nn.Parameter(data if is_constant and self.borrows_frozen else resident_copy(data, self.device), False)

    def absent(self, parameter: Tensor) -> Tensor:
        return nn.Parameter(absent(parameter, self.device), parameter.requires_grad)
