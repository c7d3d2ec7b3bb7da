from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.fedavg import FedAvg
from manyhands.utils.bounds import Bounds, Decay, Positive
from manyhands.utils.config.keywords import OrText
from manyhands.utils.config.values import Family, Value

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@dataclass(frozen=True)
class ServerOptimizer(Value):
    """An optimizer that uses the mean change Δ of the clients' parameters in place of a negative gradient.

    Algorithm 2 of Reddi et al. 2021, https://arxiv.org/abs/2003.00295. The node keeps the optimizer's state.
    """

    def step(self, node: "Node", change: "Tensor") -> "Tensor":
        """What to add to the parameters, given Δ; both float32 [T]."""
        raise NotImplementedError


SERVER_OPTIMIZERS: Family[ServerOptimizer] = Family("server optimizer", ServerOptimizer)


@SERVER_OPTIMIZERS.register("sgd")
@dataclass(frozen=True)
class ServerSGD(ServerOptimizer):
    """A step along the clients' mean change Δ: v ← momentum · v + Δ,  x ← x + lr · v.

    With momentum, this is FedAvgM (Hsu et al. 2019, https://arxiv.org/abs/1909.06335). With ``lr=1`` and no momentum,
    it is federated averaging.
    """

    lr: Positive = 1.0
    """the server's learning rate"""
    momentum: Decay = 0.0
    """the share of the previous round's velocity that is kept"""

    def step(self, node: "Node", change: "Tensor") -> "Tensor":
        if not self.momentum:
            return self.lr * change
        velocity = node.kept("server-velocity", change.new_zeros(len(change)))
        return self.lr * velocity.mul_(self.momentum).add_(change)


@dataclass(frozen=True)
class Adaptive(ServerOptimizer):
    """m ← beta1 · m + (1 − beta1) · Δ,  x ← x + lr · m / (√v + tau), where subclasses define v.

    m starts at 0 and v at tau², without bias correction.
    """

    lr: Positive = 0.01
    """roughly the size of each parameter's first step, whatever Δ, unless you change the betas"""
    tau: Annotated[float, Bounds(above=0, most=1e18)] = 1e-3
    """the smallest divisor of a step; larger values make the optimizer less adaptive"""
    beta1: Decay = 0.9
    """the share of the mean change that is kept in each round"""

    def step(self, node: "Node", change: "Tensor") -> "Tensor":
        mean = node.kept("server-mean", change.new_zeros(len(change)))
        square = node.kept("server-square", change.new_full((len(change),), self.tau**2))
        mean.mul_(self.beta1).add_(change, alpha=1 - self.beta1)
        self.accumulate(square, change * change)
        return self.lr * mean / (square.sqrt() + self.tau)

    def accumulate(self, square: "Tensor", new: "Tensor") -> None:
        """Update v in place, given Δ²."""
        raise NotImplementedError


@SERVER_OPTIMIZERS.register("adagrad")
@dataclass(frozen=True)
class ServerAdagrad(Adaptive):
    """FedAdagrad: each step is divided by √v, where v ← v + Δ² adds up the squares of the clients' mean change Δ."""

    beta1: Decay = 0.0

    def accumulate(self, square: "Tensor", new: "Tensor") -> None:
        square.add_(new)


@SERVER_OPTIMIZERS.register("adam")
@dataclass(frozen=True)
class ServerAdam(Adaptive):
    """FedAdam: each step is divided by √v, where v ← beta2 · v + (1 − beta2) · Δ² for the clients' mean change Δ."""

    beta2: Decay = 0.99
    """the share of the mean squared change that is kept in each round"""

    def accumulate(self, square: "Tensor", new: "Tensor") -> None:
        square.mul_(self.beta2).add_(new, alpha=1 - self.beta2)


@SERVER_OPTIMIZERS.register("yogi")
@dataclass(frozen=True)
class ServerYogi(ServerAdam):
    """FedYogi: like FedAdam, but v changes more slowly: v ← v − (1 − beta2) · Δ² · sign(v − Δ²)."""

    def accumulate(self, square: "Tensor", new: "Tensor") -> None:
        square.sub_(new * (square - new).sign(), alpha=1 - self.beta2)


@register("fedopt")
@dataclass(frozen=True, kw_only=True)
class FedOpt(FedAvg):
    """Federated averaging in which the server treats the mean change as a gradient for its own optimizer.

    ``server_optimizer`` makes this FedAvgM (sgd:momentum=0.9), FedAdagrad (adagrad), FedAdam (adam) or FedYogi (yogi).
    Plain sgd, with its learning rate of 1, is federated averaging. Batch statistics are always averaged.
    """

    server_optimizer: OrText[ServerOptimizer] = ServerAdam()
    """the server's optimizer"""

    tagline = "FedAvg with an optimizer on the server."
    paper = "Reddi et al. 2021, Adaptive Federated Optimization"
    url = "https://arxiv.org/abs/2003.00295"

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        (change,), size = mean, node.layout.parameters
        node.parameters.add_(self.server_optimizer.step(node, change[:size]))
        node.buffers.add_(change[size:])
