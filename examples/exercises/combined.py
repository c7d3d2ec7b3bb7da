"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check combined.py:Combined --exercise combined
"""

from manyhands.strategies import DividedModel


class Combined(DividedModel):
    shards_weights = True  # the exercise adds --mesh data=2,tensor=2

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        """Return the mean gradient for node.parameters, which has a shard of this worker's share of each block."""
        model = node.model_part
        values, targets = await model.load(batch)
        ...  # the forward pass: gather each block, and go through model.layers(block)
        own = model.no_gradient()
        ...  # the loss and the backward pass, which fills own[model.shard(block)]
        return own
