from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

from manyhands.strategies.base import DividedModel, from_options, register
from manyhands.strategies.tensor_parallel import backward, forward
from manyhands.utils.config.refusals import Refusal
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node
    from manyhands.nodes.pending import PendingCollective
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
    """what to shard: the optimizer's state (1), also the gradients (2), or also the weights (3)"""
    overlap: bool = False
    """in stages 2 and 3, send weights and gradients while other blocks compute, as in FSDP"""

    shards_weights = True
    tagline = "Sharded data parallelism, as in FSDP."
    paper = "Rajbhandari et al. 2020, ZeRO: Memory Optimizations Toward Training Trillion Parameter Models"
    url = "https://arxiv.org/abs/1910.02054"
    refuses = (Refusal("compression", "its workers exchange shares of the gradient, and not whole ones"),)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.overlap and self.stage == 1:
            raise UserError(
                "--strategy.overlap needs workers that go block by block: use --strategy.stage 2 or 3",
                option="--strategy.overlap",
            )

    @from_options
    def divisible(self) -> bool:
        return self.stage == 1

    @property
    def sends(self) -> str:
        return f"{3 if self.stage == 3 else 2} (n − 1)/n · G per step"

    async def worker(self, node: "Node") -> None:
        gradient = self.at_the_end if self.stage == 1 else self.block_by_block
        async for batch in node.batches():
            node.step(await node.model_part.clip(await gradient(node, batch)))

    async def at_the_end(self, node: "Node", batch: "Batch") -> "Tensor":
        """The mean gradient for this worker's shard of the weights, from the whole gradient."""
        model = node.model_part
        own = model.no_gradient()
        for block in model.blocks:
            await model.gather_weights(block)
        whole = await node.weighted(await model.gradient(batch), batch)
        for block, gradient in enumerate(whole.split_with_sizes(model.sizes)):
            own[model.shard(block)] = await node.reduce_scatter(on_wire(node, gradient))
        return own

    async def block_by_block(self, node: "Node", batch: "Batch") -> "Tensor":
        """The mean gradient for this worker's shard of the weights, computed and averaged block by block.

        No worker ever has all gradients or, in stage 3, all weights.
        """
        model = node.model_part
        means, parts = Means(node, self.overlap), model.micro_batches(batch)
        await model.weigh(partial(self.outputs, node))  # gradients cannot be weighed after they are averaged
        factor = await node.weighted(node.parameters.new_ones(1), batch) if node.weighting.global_mean else None
        for part in parts:
            gradient: Tensor | None = model.loss_gradient(part, *await self.outputs(node, part))
            for block in reversed(model.blocks):
                await self.gather(node, block, then=block - 1)
                gradient = await backward(model, block, part, gradient)
                whole = await model.take_gradient(block)
                await means.add(block, whole if factor is None else whole.mul_(factor))
                del whole  # the next block needs its memory
                if self.stage == 3:
                    model.free_weights(block)
            await means.wait()
        return means.own

    async def gather(self, node: "Node", block: int, then: int) -> None:
        """Get the weights of a block. With ``overlap``, also start to fetch the next block's weights."""
        await node.model_part.gather_weights(block)
        if self.overlap and then in node.model_part.blocks:
            await node.model_part.prefetch_weights(then)

    async def outputs(self, node: "Node", part: "Batch") -> "tuple[Tensor, Tensor]":
        """The forward pass of a micro-batch: the outputs of the model, and the targets."""
        model = node.model_part
        values, targets = await model.load(part)
        for block in model.blocks:
            await self.gather(node, block, then=block + 1)
            values = await forward(model, block, part, values)
            if self.stage == 3:
                model.free_weights(block)
        return values, targets


class Means:
    """Adds up the mean gradients for a worker's shards. With ``overlap``, one can be on its way."""

    def __init__(self, node: "Node", overlap: bool) -> None:
        self.node, self.overlap = node, overlap
        self.own = node.model_part.no_gradient()
        self._started: tuple[int, PendingCollective[Tensor]] | None = None

    async def add(self, block: int, gradient: "Tensor") -> None:
        """Average the gradient of a whole block over all workers."""
        sent = on_wire(self.node, gradient)
        if self.overlap:
            await self.wait()
            self._started = block, await self.node.start_reduce_scatter(sent)
        else:
            self.own[self.node.model_part.shard(block)] += await self.node.reduce_scatter(sent)

    async def wait(self) -> None:
        if self._started:
            (block, pending), self._started = self._started, None
            self.own[self.node.model_part.shard(block)] += await pending.wait()


def on_wire(node: "Node", gradient: "Tensor") -> "Tensor":
    """A gradient as it travels to the other workers, if there are any."""
    return node.model_part.rounded(gradient) if len(node.workers) > 1 else gradient
