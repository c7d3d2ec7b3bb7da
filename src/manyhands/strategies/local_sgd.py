from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

from manyhands.nodes.collectives import average_in_place
from manyhands.strategies.base import Strategy, from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS, Capabilities
from manyhands.updates.chunks import on_device
from manyhands.updates.compression import Uncompressed
from manyhands.updates.statistics import join
from manyhands.utils.bounds import Count

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch


@dataclass(frozen=True, kw_only=True)
class Periodic(Strategy):
    """Workers take local steps, and communicate only at the end of each period.

    Periods continue from one epoch to the next. The last step of the training always ends one, so that the workers end
    with the same weights. Evaluations within a period look at the mean of the workers' weights, and change nothing.
    """

    divisible = True
    symmetric = True
    capabilities = Capabilities(keeps_replicas_equal=False)

    period: Count | Literal["epoch"] = "epoch"
    """number of steps between two averages, or the word epoch for one average per epoch"""

    def ends_period(self, node: "Node", batch: "Batch", start: int = 0) -> bool:
        """Whether the workers communicate after this batch's step. ``start``: the steps before the first period."""
        if self.period == "epoch":
            return batch.ends_epoch
        steps = batch.step + 1
        return (steps - start) % self.period == 0 or node.plan.ends_after(steps)

    def length(self, node: "Node") -> int:
        """Steps of a period."""
        return node.timeline.steps_per_epoch if self.period == "epoch" else self.period

    async def average(self, node: "Node", stream: str = "update") -> "Tensor":
        """The mean of all workers' weights. With compression, workers send how their parameters have changed."""
        if isinstance(self.compression, Uncompressed):
            return await node.mean(node.weights)
        anchor, parameters = self.anchor(node)[: len(node.parameters)], node.parameters.new_empty(node.parameters.shape)
        async for at, change in node.mean_in_chunks(node.parameters, minus=anchor, stream=stream):
            parameters[at] = anchor[at] + change
        return join(parameters, await node.all_reduce(node.buffers)) if len(node.buffers) else parameters

    def adopt(self, node: "Node", weights: "Tensor") -> None:
        """Continue from weights that all workers share."""
        node.weights = weights
        if self.needs_anchor:
            self.anchor(node).copy_(weights)

    async def average_statistics(self, node: "Node") -> None:
        """Average batch statistics, if the model has any."""
        if node.layout.buffers:
            statistics = slice(node.layout.parameters, None)
            node.storage.sliced_weights[statistics] = await node.all_reduce(node.storage.sliced_weights[statistics])

    def anchor(self, node: "Node") -> "Tensor":
        """The weights that all workers shared last, float32 [P]; before the first average, the initial weights."""
        return node.kept("anchor", node.initial_weights, role="anchor")

    @property
    def needs_anchor(self) -> bool:
        """Whether the next average depends on the last one."""
        return not isinstance(self.compression, Uncompressed)

    @from_options
    def joint_steps(self) -> bool:
        return self.period == 1


@register("local-sgd")
@dataclass(frozen=True, kw_only=True)
class LocalSGD(Periodic):
    """Each worker takes a ``period`` of steps by itself, and then all workers average their weights.

    With ``period=1`` and no momentum, this equals averaging the gradients with all-reduce.
    """

    tagline = "Workers train by themselves, and average every few steps."
    paper = "Stich 2019, Local SGD Converges Fast and Communicates Little"
    url = "https://arxiv.org/abs/1805.09767"
    sends = "2 (n − 1)/n · P every k steps"

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            await node.learn(batch)
            if not self.ends_period(node, batch):
                continue
            if node.storage.works_in_chunks:
                await self._adopt_average_in_chunks(node)
            else:
                self.adopt(node, await self.average(node))

    async def _adopt_average_in_chunks(self, node: "Node") -> None:
        if isinstance(self.compression, Uncompressed):
            await average_in_place(node, node.storage.sliced_weights)
            return
        anchor, parameters = self.anchor(node), node.storage.sliced_parameters
        async for place, change in node.mean_in_chunks(parameters, minus=anchor[: len(parameters)]):
            with on_device(anchor[place], change) as weights:
                parameters[place] = weights.add_(change)
        await self.average_statistics(node)

    @from_options
    def capabilities(self) -> Capabilities:
        initial: Literal["anchor", "unused"] = "anchor" if self.needs_anchor else "unused"
        return replace(MEAN_OF_WEIGHTS, works_in_chunks=type(self) is LocalSGD, initial_weights=initial)
