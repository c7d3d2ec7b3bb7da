"""Watches what the script sends through any process group, whichever function it calls."""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from traceback import walk_stack
from typing import Any, ClassVar, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from manyhands.scripts.distribute.steps.hooks import uncompiled
from manyhands.scripts.distribute.torch_private import SYNC_BATCH_NORM, tree_leaves, wrap_functional_collectives
from manyhands.utils.pytorch.device import is_recording

FOR_WEIGHTS = ("manyhands.", "torch.nn.parallel.", "torch.distributed.algorithms.", "torch.distributed.optim.")
"""callers whose tensors do not depend on the batch"""
BETWEEN = ("torch.distributed.", "torch._")
"""modules that only pass a call on"""


class CollectiveCall(NamedTuple):
    """One call by the script."""

    name: str
    tensors: list[Tensor]
    """the outputs, and then the inputs; none for a barrier"""
    group: dist.ProcessGroup
    is_of_batch_norm: bool
    is_in_place: bool
    """False for the operators, which return a new tensor"""

    @property
    def is_sum(self) -> bool:
        return self.name in ("all_reduce", "reduce")

    @contextmanager
    def weighted(self, factor: float) -> Iterator[None]:
        """Weight the ranks in the sum of SyncBatchNorm's backward pass. Its forward pass counts the samples itself.

        Each rank applies its factor to the parameters' gradients later, so the sum is divided by that.
        """
        if self.is_sum:
            self.tensors[-1].mul_(factor)
        yield
        if self.is_sum:
            self.tensors[-1].div_(factor)

    def would_fail(self, divided_size: int | None) -> bool:
        """Return whether the ranks' tensors differ in size, with which the call would hang or crash.

        All ranks of the group must call this. It takes a round trip, unless they only add up or broadcast one number.
        ``divided_size``: this rank's part of the present batch, if that is divided.
        """
        tensor = self.tensors[-1]
        if self.name.startswith(("send", "recv")):  # the other side may not be listening yet
            return tensor.shape[:1] == (divided_size,) and tensor.numel() > 1
        is_one_number = tensor.numel() == 1 and (self.is_sum or self.name == "broadcast")
        expects_unequal = self.name.startswith("all_to_all") or len({one.shape for one in self.tensors[:-1]}) > 1
        if is_one_number or expects_unequal or is_recording(tensor.device):
            return False
        extremes = torch.tensor([tensor.numel(), -tensor.numel()], dtype=torch.int64, device=tensor.device)
        dist.all_reduce(extremes, dist.ReduceOp.MAX, self.group)
        return bool(extremes.sum())


class Collectives:
    """The patch of ``ProcessGroup``. A process has only one."""

    around: ClassVar[Callable[[CollectiveCall], AbstractContextManager[None]] | None] = None
    """the block in which each call of the script runs"""

    @staticmethod
    @cache
    def patch() -> None:
        """Wrap each method that starts a ``Work``, and the operators that reach a group without Python."""
        for name in list(vars(dist.ProcessGroup)):
            method = getattr(dist.ProcessGroup, name)
            signature = (method.__doc__ or "") if callable(method) else ""
            if any(line.endswith("Work") for line in signature.splitlines() if "->" in line):
                setattr(dist.ProcessGroup, name, _watched(name, method, is_in_place=True))
        wrap_functional_collectives(_watched)


def _watched(name: str, usual: Callable[..., Any], *, is_in_place: bool = False) -> Callable[..., Any]:
    """Wrap a function whose first argument is the group."""
    name = name.strip("_").replace("allto", "all_to_").replace("allg", "all_g").replace("allr", "all_r")

    @uncompiled
    def watched(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        around = Collectives.around
        if not around or (caller := _calling_module()).startswith(FOR_WEIGHTS):
            return usual(group, *args, **kwargs)
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        if any(tensor.is_meta for tensor in tensors):  # the compiler is tracing
            return usual(group, *args, **kwargs)
        with around(CollectiveCall(name, tensors, group, caller == SYNC_BATCH_NORM, is_in_place)):
            work = usual(group, *args, **kwargs)
            is_blocking = any(not getattr(options, "asyncOp", True) for options in (*args, *kwargs.values()))
            if is_blocking and work is not None:  # the caller would wait only after the block
                work.wait()
            return work

    return watched


def _calling_module() -> str:
    for frame, _ in walk_stack(sys._getframe()):
        module: str = frame.f_globals.get("__name__", "")
        is_patch = module in (__name__, wrap_functional_collectives.__module__)
        if not is_patch and (module.startswith(FOR_WEIGHTS) or not module.startswith(BETWEEN)):
            return module
    return ""
