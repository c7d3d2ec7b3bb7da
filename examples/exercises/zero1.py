"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check zero1.py:Zero1 --exercise zero1
"""

from manyhands.strategies import DividedModel


class Zero1(DividedModel):
    shards_weights = True

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        """Return the mean gradient for node.parameters, which has this worker's shard of each block."""
        model = node.model_part
        ...  # for each block: node.all_gather, and model.hold_weights
        ...  # the forward pass, the loss, and the backward pass
        own = model.no_gradient()
        ...  # for each block: fill own[model.shard(block)]
        return own
