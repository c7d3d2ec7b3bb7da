"""ZeRO-3: each worker holds the weights and the gradient of only one block at a time."""

from manyhands.strategies import DividedModel


class Zero3(DividedModel):
    shards_weights = True

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        model = node.model_part
        values, targets = await model.load(batch)
        for block in model.blocks:
            await model.gather_weights(block)
            values = await model.forward(block, batch, values)
            model.free_weights(block)  # after the forward pass
        gradient, own = model.loss_gradient(batch, values, targets), model.no_gradient()
        for block in reversed(model.blocks):
            await model.gather_weights(block)
            gradient = await model.backward(block, batch, gradient)
            model.free_weights(block)  # after the backward pass
            own[model.shard(block)] = await node.reduce_scatter(await model.take_gradient(block))
        return own
