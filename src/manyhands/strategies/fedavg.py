from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.federated import Federated

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fedavg")
@dataclass(frozen=True, kw_only=True)
class FedAvg(Federated):
    """Federated averaging: clients train on their own data, and the server averages how their weights changed.

    The mean is weighted by the clients' numbers of samples. If all clients take one full-batch step per round, this is
    synchronous SGD.
    """

    tagline = "Clients train on their own data, and a server averages."
    paper = "McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data"
    url = "https://arxiv.org/abs/1602.05629"
    sends = "C · P per round; server: n · C · P per round"

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        weights = received[0]
        node.weights = weights
        done = await node.train(self.batches(node))
        return (node.weights - weights,) if done else ()

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        (change,) = mean
        node.weights += change
