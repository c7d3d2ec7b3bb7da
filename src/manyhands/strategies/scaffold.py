from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Ranks
from manyhands.nodes.message import Tensors
from manyhands.optim.schedule import NEGLIGIBLE_LR
from manyhands.strategies.base import Kept, register
from manyhands.strategies.federated import Federated
from manyhands.strategies.fednova import reach
from manyhands.updates.aggregation import Aggregation, UniformMean
from manyhands.utils.bounds import Positive
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@register("scaffold")
@dataclass(frozen=True, kw_only=True)
class Scaffold(Federated):
    """Clients correct their gradients for the difference between their own data and everyone's.

    The server keeps a control variate c, and each client i has its own c_i. They estimate the gradient over all data
    and over the client's own data. Local steps use the corrected gradient g − c_i + c. The new c_i is the mean of the
    local steps' gradients g, before any correction, clipping or weight decay. With plain SGD, that is option II of the
    paper's algorithm 1: c_i − c + (x − y_i) / (K · lr) after K steps. The mean also suits other optimizers, for which
    that formula does not hold. All clients have the same weight, as in the paper. As long as all variates are zero, as
    in the first round, this is federated averaging with ``aggregation=uniform``.
    """

    server_lr: Positive = 1.0
    """factor for the server's steps (η_g in the paper)"""
    aggregation: OrText[Aggregation] = UniformMean()
    """how the server combines the replies"""

    tagline = "Clients correct their gradients for skewed data."
    paper = "Karimireddy et al. 2020, SCAFFOLD: Stochastic Controlled Averaging for Federated Learning"
    url = "https://arxiv.org/abs/1910.06378"
    sends = "C · (P + G) per round; server: n · C · (P + G) per round"

    def outgoing(self, node: "Node") -> Tensors:
        return node.weights, self.variate(node)

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, theirs = received[:2]
        own, batches = self.variate(node), self.batches(node)
        node.weights = weights
        # The distance of plain steps shows their mean gradient, which saves a pass over the memory in each step.
        uses_distance = node.optimizer.is_plain_sgd and not node.setup.own_update
        mean_gradient = None if uses_distance else own.new_empty(len(own))
        if not await node.train(batches, offset=theirs - own, mean_gradient=mean_gradient):
            return ()
        change = node.weights - weights
        if not batches or node.lr < NEGLIGIBLE_LR:  # at the end of some schedules, the weights have not changed
            return change, own * 0
        if mean_gradient is None:
            variate_change = change[: len(own)] / (-node.lr * reach(node, len(batches))) - theirs
        else:
            variate_change = mean_gradient - own
        own.add_(variate_change)
        return change, variate_change

    def reply_sizes(self, node: "Node") -> tuple[int, ...]:
        return len(node.weights), node.layout.parameters

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        change, variate_change = mean
        self.apply(node, change, self.server_lr)
        self.variate(node).add_(variate_change, alpha=self.weight_share(node, clients))

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        self._renew_mean("variate", kept, present, samples)  # c is the mean over those who are there

    def variate(self, node: "Node") -> "Tensor":
        """c on the server and c_i on a client, float32 [T]."""
        return node.kept("variate", node.initial_weights.new_zeros(node.layout.parameters))
