"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check buckets.py:Buckets --exercise buckets
"""

from dataclasses import dataclass

from manyhands.strategies import DividedModel


@dataclass(frozen=True, kw_only=True)
class Buckets(DividedModel):
    bucket_bytes: int = 1
    """a bucket leaves when it has at least this size. Find a better default"""

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.bucketed_mean(node, batch)))

    async def bucketed_mean(self, node, batch):
        """Return the mean gradient of all workers."""
        model = node.model_part
        values, targets = await model.load(batch)
        for block in model.blocks:
            values = await model.forward(block, batch, values)
        gradient = model.loss_gradient(batch, values, targets)
        for block in reversed(model.blocks):
            gradient = await model.backward(block, batch, gradient)
            ...  # model.take_gradient(block), and node.start_all_reduce for a full bucket
        return ...  # wait for all buckets, and join them with block 0 first
