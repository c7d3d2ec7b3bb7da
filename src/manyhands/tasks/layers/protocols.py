"""How a layer tells a run that workers can split it (tensor parallelism), or that it is not worth recomputing.

A layer needs no base class for this, only the method of the protocol. A method describes the forward pass of the class
that defines it. So a layer with hooks is not split, and neither is a subclass of a built-in layer with another forward
pass. `manyhands.learner.parallel.splitting` does the splitting. The methods' names are long so that no model has
them by chance.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from torch import nn


@runtime_checkable
class Shareable(Protocol):
    """A module that workers can split."""

    def share(self, place: int, ways: int) -> nn.Module:
        """The part of worker ``place`` of ``ways``. The outputs of all parts must add up to the module's output.

        A part takes slices of the weights as they are, and no weight is in two parts. Before a run, a trial compares
        one step of the parts with one of the whole module.
        """


class ResidualBranch(NamedTuple):
    """The layers of a block that computes x + inner(norm(x))."""

    norm: nn.Module
    inner: nn.Module


class ResidualBlock(Protocol):
    """A module that computes x + inner(norm(x)). Workers can split it if the inner layer is `Shareable`."""

    def tensor_parallel_branch(self) -> ResidualBranch:
        """The norm, which each worker computes in full, and the inner layer."""


class ResidualStack(Protocol):
    """A module that only calls residual blocks, such as a transformer layer. Workers split these one by one."""

    def tensor_parallel_blocks(self) -> Sequence[ResidualBlock]:
        """The blocks, in the order of their calls."""


def may_recompute(layer: nn.Module) -> bool:
    """Whether a run may recompute a layer or its parts. A class forbids that with ``never_recompute = True``."""
    return not getattr(type(layer), "never_recompute", False)
