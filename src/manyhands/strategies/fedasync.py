from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.asynchronous import Asynchronous, ClientUpdate
from manyhands.strategies.base import register
from manyhands.utils.bounds import NotNegative, Share

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fedasync")
@dataclass(frozen=True, kw_only=True)
class FedAsync(Asynchronous):
    """The server mixes each client's weights into its own when they arrive: x ← (1 − α_t) · x + α_t · x_new.

    α_t is ``alpha``, reduced by the staleness of x_new. A client minimises F(x) + rho/2 · ‖x − x_τ‖², where x_τ are the
    weights that it received. With ``alpha=0.5`` and no reduction, the server averages its weights and the client's, as
    is often taught. With one client, ``alpha=1,rho=0`` is plain SGD. Clients send how their weights changed, and the
    server adds this to the weights that they started from.
    """

    alpha: Share = 0.6
    """how much a client's weights count when the server mixes them into its own weights (α in the paper)"""
    rho: NotNegative = 0.005
    """how strongly clients are pulled back to the weights that they received (ρ in the paper)"""

    tagline = "The server mixes in each client's update on arrival."
    paper = "Xie, Koyejo & Gupta 2019, Asynchronous Federated Optimization"
    url = "https://arxiv.org/abs/1903.03934"
    sends = "P per round; server: n · P per round"
    updates_per_step = 1

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights = received[0]
        node.weights = weights
        done = await node.train(self.batches(node), pull=self.rho, anchor=weights[: node.layout.parameters])
        return (node.weights - weights,) if done else ()

    def merge(self, node: "Node", updates: list[ClientUpdate]) -> None:
        (update,) = updates
        samples = [float(node.samples_of(update.client))]
        (change,) = self.combine(node, [update.reply], samples)
        alpha = self.alpha * self.staleness.factor(update.staleness)
        node.weights.lerp_(update.start + change, alpha)

    def check(self, workers: int) -> None:
        super().check(workers)
        self.aggregation.check(1)
