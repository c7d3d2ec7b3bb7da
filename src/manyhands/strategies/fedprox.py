from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.fedavg import FedAvg
from manyhands.utils.bounds import Strength

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fedprox")
@dataclass(frozen=True, kw_only=True)
class FedProx(FedAvg):
    """Federated averaging in which clients are pulled back to the weights that they received.

    A client minimises F(w) + mu/2 · ‖w − w_t‖². The second term adds mu · (w − w_t) to the gradient that the optimizer
    sees. With ``mu=0`` or a single local step, this is federated averaging.
    """

    mu: Strength = 0.01
    """strength of the pull (μ in the paper, which tries 0.001 to 1)"""

    tagline = "FedAvg with clients that stay close to the server."
    paper = "Li et al. 2020, Federated Optimization in Heterogeneous Networks"
    url = "https://arxiv.org/abs/1812.06127"

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights = received[0]
        node.weights = weights
        done = await node.train(self.batches(node), pull=self.mu, anchor=weights[: node.layout.parameters])
        return (node.weights - weights,) if done else ()
