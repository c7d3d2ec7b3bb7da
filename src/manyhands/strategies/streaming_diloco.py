from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.diloco import OuterNesterov
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.strategies.helpers.refusals import layerwise_compression
from manyhands.utils.bounds import Count, Whole, WithinOne
from manyhands.utils.errors import OptionName, UserError

if TYPE_CHECKING:
    from manyhands.nodes.layout import Layout
    from manyhands.nodes.node import Node


@register("streaming-diloco")
@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(OuterNesterov):
    """DiLoCo in which the workers average one part of the weights at a time, and keep training meanwhile.

    Each fragment is sent once per period. Its average arrives some steps later, and is mixed with what the worker has
    learned since. So the weights of the workers always differ a little; the result is their mean. With ``fragments=1``
    and ``overlap=0``, this is DiLoCo, if the last period is a whole one.
    """

    fragments: Count = 3
    """number of parts of the weights, which are averaged at different times"""
    overlap: Whole = 2
    """number of steps that workers take while a fragment is being sent. If the next fragment is due sooner, the overlap
    is shortened. With 0, workers wait for the fragment"""
    own_share: WithinOne = 0.5
    """the share of its own weights that a worker keeps when a fragment arrives; not used without overlap"""

    tagline = "DiLoCo that trains while it communicates."
    paper = "Douillard et al. 2025, Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch"
    url = "https://arxiv.org/abs/2501.18512"
    sends = "at most 2 (n − 1)/n · P every k steps"
    symmetric = False
    capabilities = MEAN_OF_WEIGHTS
    refuses = (layerwise_compression("it sends parts of layers"),)

    async def worker(self, node: "Node") -> None:
        overlap = self.overlap_in(self.length(node))
        async for batch in node.batches():
            await node.learn(batch)
            step = batch.step + 1
            leaving = self.due(node, step)
            if node.storage.mean_started and (leaving or self.due(node, step - overlap)):
                await self.merge(node)
            if leaving and not node.plan.ends_before(step + overlap):
                progress = self.anchor(node)[leaving] - node.storage.sliced_parameters[leaving]
                await node.start_mean(progress, overlap, leaving)
                if not overlap:
                    await self.merge(node)

    def due(self, node: "Node", step: int) -> slice | None:
        """The part of the parameters to send after this step, if any."""
        period, count = self.length(node), self.fragments
        fragments = [number for number in range(count) if step and (step - number * period // count) % period == 0]
        if not fragments:
            return None
        return slice(node.layout.shard(fragments[0], count).start, node.layout.shard(fragments[-1], count).stop)

    async def merge(self, node: "Node") -> None:
        """Wait for the fragment that is being averaged, and take its outer step."""
        fragment, mean = await node.finish_mean()
        anchor, velocity = self.anchor(node)[fragment], node.kept("velocity", node.zeros, role="other")[fragment]
        self.outer_step(anchor, mean, velocity)
        own = node.storage.sliced_parameters[fragment]
        node.storage.sliced_parameters[fragment] = own.lerp_(anchor, 1 - self.own_share if self.overlap else 1.0)
        if fragment.start == 0:
            await self.average_statistics(node)

    def overlap_in(self, period: int) -> int:
        """Return the steps for which a fragment travels in a ``period``. It must arrive before the next one leaves."""
        return min(self.overlap, max(1, period // self.fragments))

    def check_model(self, layout: "Layout") -> None:
        super().check_model(layout)
        if self.fragments > layout.parameters:
            raise UserError(
                OptionName("--strategy.fragments"),
                f" {self.fragments} is more than the {layout.parameters:,} parameters",
            )
