from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.strategies.helpers.refusals import inaccurate_compression
from manyhands.strategies.local_sgd import Periodic
from manyhands.utils import seeds
from manyhands.utils.bounds import Decay, Positive

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("noloco")
@dataclass(frozen=True, kw_only=True)
class NoLoCo(Periodic):
    """DiLoCo without all-reduce: after each period, workers average in random pairs, with momentum.

    So nobody waits for more than one other worker. The weights of the workers differ a little all the time; the result
    is their mean.
    """

    outer_lr: Positive = 0.7
    """learning rate of the outer step"""
    outer_momentum: Decay = 0.5
    """momentum of the outer step"""

    tagline = "DiLoCo in random pairs."
    paper = "Kolehmainen et al. 2025, NoLoCo: No-all-reduce Low Communication Training Method for Large Models"
    url = "https://arxiv.org/abs/2506.10911"
    sends = "P every k steps"
    default_optimizer = "adamw"
    symmetric = False
    capabilities = replace(MEAN_OF_WEIGHTS, takes_weighted_means=False)
    refuses = (inaccurate_compression("its workers send their weights, not updates"),)

    async def worker(self, node: "Node") -> None:
        velocity = node.kept("velocity", node.zeros, role="other")
        async for batch in node.batches():
            await node.learn(batch)
            if self.ends_period(node, batch):
                weights = node.weights
                if (partner := self.partner(node, batch.step)) is not None:
                    await node.send(partner, node.compressor.encode(weights))
                    (theirs,) = await node.receive(partner)
                    weights = node.average([weights, node.decompress(theirs, len(weights))])
                anchor = self.anchor(node)
                parameters = anchor[: len(velocity)]
                velocity.mul_(self.outer_momentum).add_(weights[: len(velocity)] - parameters, alpha=self.outer_lr)
                parameters += velocity
                anchor[len(velocity) :] = weights[len(velocity) :]  # batch statistics have no momentum
                node.weights = anchor

    @staticmethod
    def partner(node: "Node", step: int) -> int | None:
        """The worker to average with after a step; None for the last one if their number is odd."""
        order = seeds.stream(node.seed, "pairs", step).permutation(node.workers).tolist()
        place = order.index(node.rank) ^ 1
        return order[place] if place < len(order) else None
