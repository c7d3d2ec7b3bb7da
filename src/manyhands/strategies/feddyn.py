from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Ranks
from manyhands.nodes.message import Tensors
from manyhands.strategies.base import Kept, register
from manyhands.strategies.federated import Federated
from manyhands.updates.aggregation import Aggregation, UniformMean
from manyhands.utils.bounds import Positive
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@register("feddyn")
@dataclass(frozen=True, kw_only=True)
class FedDyn(Federated):
    """Clients add a term to their loss that changes each round, until all clients share the global minimum.

    Client i minimises F_i(w) − ⟨g_i, w⟩ + alpha/2 · ‖w − w_t‖². Its memory g_i approaches its gradient: after each
    round, it subtracts alpha times the change of its weights from it. The memory of clients that skip a round does not
    change. The server keeps h, the mean of all memories, and subtracts h / alpha from the mean of the clients' weights.
    All clients have the same weight, as in the paper.
    This does not equal federated averaging for any alpha. With alpha = 1 / (2 lr), and one full-batch step of all
    clients per round, it is SGD with learning rate 2 lr.
    """

    alpha: Positive = 0.01
    """strength of the regulariser (α in the paper, which tries 0.001 to 0.1)"""
    aggregation: OrText[Aggregation] = UniformMean()
    """how the server combines the replies"""

    tagline = "Clients adjust their losses until all agree."
    paper = "Acar et al. 2021, Federated Learning Based on Dynamic Regularization"
    url = "https://arxiv.org/abs/2111.04263"
    sends = "C · P per round; server: n · C · P per round"

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, size = received[0], node.layout.parameters
        memory = self.memory(node)
        node.weights = weights
        if not await node.train(self.batches(node), pull=self.alpha, anchor=weights[:size], offset=-memory):
            return ()
        change = node.weights - weights
        memory.sub_(change[:size], alpha=self.alpha)
        return (change,)

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        (change,), size = mean, node.layout.parameters
        memory = self.memory(node)
        memory.sub_(change[:size], alpha=self.alpha * self.weight_share(node, clients))
        self.apply(node, change)
        node.parameters.sub_(memory, alpha=1 / self.alpha)

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        self._renew_mean("memory", kept, present, samples)  # h is the mean over those who are there

    def memory(self, node: "Node") -> "Tensor":
        """h on the server and g_i on a client, float32 [T]."""
        return node.kept("memory", node.initial_weights.new_zeros(node.layout.parameters))
