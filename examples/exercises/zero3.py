"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check zero3.py:Zero3 --exercise zero3
"""

from manyhands.strategies import DividedModel


class Zero3(DividedModel):
    shards_weights = True

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        """Return the mean gradient for node.parameters, which has this worker's shard of each block."""
        model = node.model_part
        values, targets = await model.load(batch)
        ...  # the forward pass, with model.gather_weights and model.free_weights
        own = model.no_gradient()
        ...  # the loss and the backward pass, which fills own[model.shard(block)]
        return own
