from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

from manyhands.strategies.base import DividedModel, from_options, register
from manyhands.strategies.tensor_parallel import backward, forward

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node
    from manyhands.tasks.sampler import Batch


@register("zero")
@dataclass(frozen=True, kw_only=True)
class Zero(DividedModel):
    """Data parallelism in which workers divide the optimizer's state, or also the gradients and the weights.

    Each worker owns an equal share of every block, and updates only these weights. The workers gather the weights of a
    block before they compute it. After the backward pass, each worker gets the mean gradient for its share. In stage 1,
    workers have all weights and gradients during a step. In stage 2, they do not keep the whole gradient. In stage 3,
    they also free the weights of a block after each pass; this is torch's fully sharded data parallel (FSDP). With
    ``--accumulate``, stages 2 and 3 communicate for each micro-batch, because no worker has room for the whole
    gradient.
    """

    stage: Literal[1, 2, 3] = 2
    """what the workers divide: 1 the optimizer's state, 2 also the gradients, 3 also the weights"""

    paper = "Rajbhandari et al. 2020, ZeRO: Memory Optimizations Toward Training Trillion Parameter Models"
    url = "https://arxiv.org/abs/1910.02054"
    shares_weights = True

    @from_options
    def divisible(self) -> bool:
        return self.stage == 1

    @property
    def sends(self) -> str:
        return f"{3 if self.stage == 3 else 2} (n − 1)/n · G per step"

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            gradient = await (self.at_the_end(node, batch) if self.stage == 1 else self.block_by_block(node, batch))
            node.step(await node.clip(gradient))
            for block in range(len(node.chunks)):
                node.free_weights(block)  # they are out of date

    async def at_the_end(self, node: "Node", batch: "Batch") -> "Tensor":
        """The mean gradient for this worker's share of the weights, from the whole gradient."""
        own = node.no_gradient(len(node.parameters))
        for block in range(len(node.chunks)):
            await node.gather_weights(block)
        for block, gradient in enumerate(node.by_chunk(await node.part_gradient(batch))):
            own[node.share(block)] = await node.reduce_scatter(gradient)
        return own

    async def block_by_block(self, node: "Node", batch: "Batch") -> "Tensor":
        """The same, block by block: no worker ever has all gradients or, in stage 3, all weights."""
        own, parts = node.no_gradient(len(node.parameters)), node.micro_batches(batch)
        if node.weighing:  # gradients cannot be weighed after they are averaged
            for part in parts[1:]:
                await node.weigh(part, partial(self.outputs, node))
        for part in parts:
            values, targets = await self.outputs(node, part)
            gradient: Tensor | None = node.compare(part, values, targets, batch)
            for block in reversed(range(len(node.chunks))):
                await node.gather_weights(block)
                whole = node.collect(block)
                gradient = await backward(node, node.chunks[block], part, gradient)
                own[node.share(block)] += await node.reduce_scatter(whole)
                if self.stage == 3:
                    node.free_weights(block)
        return own

    async def outputs(self, node: "Node", part: "Batch") -> "tuple[Tensor, Tensor]":
        """The forward pass of a micro-batch: the outputs of the model, and the targets."""
        values, targets = await node.inputs_and_targets(part)
        for block, chunk in enumerate(node.chunks):
            await node.gather_weights(block)
            values = await forward(node, chunk, part, values)
            if self.stage == 3:
                node.free_weights(block)
        return values, targets
