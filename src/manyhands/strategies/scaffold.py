from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Ranks
from manyhands.nodes.message import Tensors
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
    and over the client's own data. Local steps use the corrected gradient g − c_i + c. The new c_i is the mean gradient
    of the local steps (option II of the paper's algorithm 1), computed from the distance they covered:
    (x − y_i) / (K · lr) after K steps without momentum. Steps with momentum go further, so K is then replaced by
    `Optimizer.reach`; otherwise the variates would grow without bound. All clients have the same weight, as in the
    paper. As long as all variates are zero, as in the first round, this is federated averaging with
    ``aggregation=uniform``.
    """

    server_lr: Positive = 1.0
    """factor for the server's steps (η_g in the paper)"""
    aggregation: OrText[Aggregation] = UniformMean()
    """how the server combines the replies"""

    tagline = "Clients correct their gradients for skewed data."
    paper = "Karimireddy et al. 2020, SCAFFOLD: Stochastic Controlled Averaging for Federated Learning"
    url = "https://arxiv.org/abs/1910.06378"
    sends = "C · (P + G) per round; server: n · C · (P + G) per round"
    divides_by_lr = True

    def outgoing(self, node: "Node") -> Tensors:
        return node.weights, self.variate(node)

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, theirs = received
        own, batches = self.variate(node), self.batches(node)
        node.weights = weights
        if not await node.train(batches, offset=theirs - own):
            return ()
        change, variate_change = node.weights - weights, own * 0
        if batches and node.lr > 0:  # at the end of some schedules, the weights have not changed
            corrected = change[: len(own)] / (-node.lr * reach(node, len(batches)))  # the mean of g − c_i + c
            variate_change = corrected - theirs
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
