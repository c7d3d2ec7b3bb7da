from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.diloco import OuterNesterov
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.strategies.helpers.refusals import layerwise_compression
from manyhands.utils.bounds import Positive

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("eager-diloco")
@dataclass(frozen=True, kw_only=True)
class EagerDiLoCo(OuterNesterov):
    """DiLoCo with delay instead of waiting: workers use their own progress at once, and that of the others later.

    Messages have the whole next period to arrive. The weights of the workers always differ a little; the result is
    their mean. After the last step, a worker counts its own progress in full, because no further exchange follows.
    """

    outer_lr: Positive = 0.3
    """learning rate of the outer step. Above 0.3, training can diverge, because most of the progress arrives a period
    late"""

    tagline = "DiLoCo with delay instead of waiting."
    paper = "Kale et al. 2025, Eager Updates For Overlapped Communication and Computation in DiLoCo"
    url = "https://arxiv.org/abs/2502.12996"
    sends = "at most 2 (n − 1)/n · P every k steps"
    symmetric = False
    capabilities = MEAN_OF_WEIGHTS
    refuses = (layerwise_compression("it sends parts of layers"),)

    async def worker(self, node: "Node") -> None:
        velocity, sent = node.kept("velocity", node.zeros), node.kept("sent", node.zeros)
        async for batch in node.batches():
            await node.learn(batch)
            if not self.ends_period(node, batch):
                continue
            anchor, over = self.anchor(node)[: len(velocity)], node.plan.ends_after(batch.step + 1)
            progress = anchor - node.parameters
            share = progress if over else progress / (len(node.workers) / node.weighting.factor)
            others = (await node.finish_mean())[1] - sent if node.storage.mean_started else node.zeros
            self.outer_step(anchor, share + others, velocity)
            node.parameters.copy_(anchor)
            await self.average_statistics(node)
            if not over:
                sent.copy_(share)
                await node.start_mean(progress, self.length(node))
