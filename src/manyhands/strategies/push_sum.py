from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.learner.mesh import Ranks
from manyhands.strategies.base import Kept, register
from manyhands.strategies.gossip import Decentralised
from manyhands.strategies.helpers.capabilities import MEAN_OF_NEIGHBOURS
from manyhands.strategies.helpers.refusals import inaccurate_compression
from manyhands.strategies.topology import OnePeerExponential, Topology
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@register("push-sum")
@dataclass(frozen=True, kw_only=True)
class PushSum(Decentralised):
    """Stochastic gradient push: gossip over directed graphs, in which messages may travel only one way.

    Each worker keeps a share of its weights and sends equal shares to its neighbours. In such graphs, some workers
    would have more influence than others. To correct this, each message also carries a number, its mass: all workers
    start with a mass of 1, share it in the same way, and divide their weights by it. On the complete graph, all workers
    have the same weights after each step.
    """

    topology: OrText[Topology] = OnePeerExponential()
    """who sends to whom"""

    tagline = "Gossip over one-way links."
    paper = "Assran et al. 2019, Stochastic Gradient Push for Distributed Deep Learning"
    url = "https://arxiv.org/abs/1811.10792"
    sends = "d · (P + 8) per step"
    capabilities = MEAN_OF_NEIGHBOURS
    refuses = (inaccurate_compression("the shares of all workers must add up to the whole weights"),)

    async def worker(self, node: "Node") -> None:
        workers, place, size = node.workers, node.place, len(node.workers)
        mass = node.kept("mass", number(1.0))  # w in the paper; node.weights are z = x / w
        async for batch in node.batches():
            await node.learn(batch, 1 / float(mass))
            neighbours = [workers[j] for j in self.topology.neighbours(place, size, batch.step)]
            share = float(mass) / (1 + len(neighbours))
            await node.broadcast(neighbours, node.compressor.encode(node.weights * share), number(share))
            parts, masses = [node.weights], [share]
            for source in self.topology.sources(place, size, batch.step):
                payload, theirs = await node.receive(workers[source])
                parts.append(node.decompress(payload, len(node.weights)) / float(theirs))
                masses.append(float(theirs))
            node.weights = node.average(parts, masses)
            mass.fill_(sum(masses))

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        for own in kept.values():
            own.pop("mass", None)  # the masses of all must add up to their number


def number(value: float) -> "Tensor":
    """Return a single number as a tensor, float64 [1], that a node can send or keep."""
    import torch

    return torch.tensor([value], dtype=torch.float64, device="cpu")
