"""The patch of a script's own collective operations. With tensors of different sizes, they would hang or crash."""

import inspect
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.utils.system.device import is_recording

GATHERS = ("all_gather", "all_gather_into_tensor", "all_gather_single", "gather")
OTHERS = ("all_reduce", "reduce", "broadcast", "barrier", "all_gather_object", "broadcast_object_list")
FOR_WEIGHTS = ("manyhands.", "torch.nn.", "torch.distributed.algorithms.", "torch.distributed.optim.")
"""callers whose tensors do not depend on the batch"""


class Collective(NamedTuple):
    """One call by the script."""

    name: str
    tensor: Tensor | None
    """that must have the same size at all ranks"""
    group: Any

    def follows_batch(self, size: int) -> bool:
        """Whether the tensor's shape looks as if it came from a batch of this size."""
        if self.tensor is None or self.tensor.numel() <= 1:
            return False
        if self.name in GATHERS:
            return size in self.tensor.shape or len(self.tensor) % size == 0
        return len(self.tensor) == size >= 8  # a few numbers are usually metrics

    def has_unequal_sizes(self) -> bool:
        """All ranks of the group must call this. It takes a round trip, unless they only add up one number."""
        tensor = self.tensor
        if tensor is None or (tensor.numel() == 1 and self.name not in GATHERS):
            return False
        if is_recording(tensor.device):
            return False
        extremes = torch.tensor([tensor.numel(), -tensor.numel()], dtype=torch.int64, device=tensor.device)
        dist.all_reduce(extremes, dist.ReduceOp.MAX, self.group)
        return bool(extremes.sum())


class Collectives:
    """Making this object patches the functions of `torch.distributed`."""

    def __init__(self) -> None:
        self.around: Callable[[Collective], AbstractContextManager[None]] | None = None
        """the block in which each call runs"""
        for name in (*GATHERS, *OTHERS):
            if usual := getattr(dist, name, None):
                setattr(dist, name, self._watched(name, usual))

    def _watched(self, name: str, usual: Callable[..., Any]) -> Callable[..., Any]:
        parameters = list(inspect.signature(usual).parameters)

        @wraps(usual)
        def watched(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or not self.around:
                return usual(*args, **kwargs)
            if sys._getframe(1).f_globals.get("__name__", "").startswith(FOR_WEIGHTS):
                return usual(*args, **kwargs)
            given = dict(zip(parameters, args, strict=False)) | kwargs
            expects_unequal = len({output.shape for output in given.get("tensor_list", ())}) > 1
            tensor = None if expects_unequal else given.get("tensor", given.get("input_tensor"))
            with self.around(Collective(name, tensor, given.get("group"))):
                return usual(*args, **kwargs)

        return watched
