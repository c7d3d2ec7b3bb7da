from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_GRADIENTS, Capabilities
from manyhands.strategies.local_sgd import Periodic
from manyhands.utils.bounds import WithinOne

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("post-local-sgd")
@dataclass(frozen=True, kw_only=True)
class PostLocalSGD(Periodic):
    """All-reduce at first, while the weights change quickly, and local SGD later.

    With ``period=1`` and no momentum, this equals all-reduce throughout. With ``switch=0``, it is local SGD.
    """

    switch: WithinOne = 0.5
    """share of the training after which local SGD begins"""

    tagline = "All-reduce first, local SGD later."
    paper = "Lin et al. 2020, Don't Use Large Mini-Batches, Use Local SGD"
    url = "https://arxiv.org/abs/1808.07217"
    sends = "2 (n − 1)/n · (f · G + (1 − f) · P/k) per step, and 2 (n − 1)/n · P once"
    sends_gradients = True

    @from_options
    def capabilities(self) -> Capabilities:
        """A script may repeat the step of the switch, which then starts the anchor again."""
        needs = replace(MEAN_OF_GRADIENTS, needs_length=True, keeps_replicas_equal=False)
        return replace(needs, initial_weights="kept") if self.needs_anchor else needs

    async def worker(self, node: "Node") -> None:
        switch = round(self.switch * node.plan.steps)
        async for batch in node.batches():
            if batch.step < switch:
                node.step(await node.mean_gradient(batch))
                if batch.step + 1 == switch:  # the workers still have different batch statistics
                    self.adopt(node, await node.all_reduce(node.weights))
            else:
                await node.learn(batch)
                if self.ends_period(node, batch, switch):
                    # Compression must not add the errors of gradients to changes of the weights.
                    self.adopt(node, await self.average(node, stream="weights"))
