from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.federated import Federated
from manyhands.utils.bounds import Strength
from manyhands.utils.config.refusals import Refusal

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fednova")
@dataclass(frozen=True, kw_only=True)
class FedNova(Federated):
    """Clients divide their update by its number of steps, so that clients with many steps do not dominate the mean.

    With momentum, steps cover a longer distance ‖a_i‖₁ than their number τ_i (`Optimizer.reach`), and the
    update is divided by this distance. The server multiplies the mean direction by the mean distance,
    τ_eff = Σ p_i ‖a_i‖₁. If all clients take the same number of steps, this is federated averaging, or FedProx with
    ``mu``. The number differs when clients with different amounts of data take one pass each.
    """

    mu: Strength = 0.0
    """strength of the pull towards the weights that the client received, as in FedProx"""

    tagline = "Clients that take more steps do not count more."
    paper = "Wang et al. 2020, Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization"
    url = "https://arxiv.org/abs/2007.07481"
    sends = "C · (P + 4) per round; server: n · C · P per round"
    divides_by_lr = True
    refuses = (
        Refusal(
            "privacy",
            "clients also send the distance of their steps, which would be clipped together with the update",
            when=lambda privacy: privacy.private,
            values="dp",
            advice="use dp-sgd or another strategy",
        ),
    )

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights, size = received[0], node.layout.parameters
        node.weights, batches = weights, self.batches(node)
        if not await node.train(batches, pull=self.mu, anchor=weights[:size]):
            return ()
        change, distance = node.weights - weights, reach(node, len(batches), self.mu)
        change[:size] /= distance or 1  # but not batch statistics
        return change, change.new_full((1,), distance)

    def reply_sizes(self, node: "Node") -> tuple[int, ...]:
        return len(node.weights), 1

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        direction, distance = mean
        change = direction.clone()
        change[: node.layout.parameters] *= distance
        self.apply(node, change)


def reach(node: "Node", steps: int, pull: float = 0.0) -> float:
    """Return how far local steps go if every gradient is 1, in learning rates."""
    return node.optimizer.at(node.timeline.tick).reach(steps, node.lr * pull)
