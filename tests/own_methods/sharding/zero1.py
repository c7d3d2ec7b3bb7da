"""ZeRO-1: each worker computes the whole gradient, but keeps the optimizer's state only for its shard."""

from manyhands.strategies import DividedModel


class Zero1(DividedModel):
    shards_weights = True

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        model = node.model_part
        for block in model.blocks:
            shard = node.parameters[model.shard(block)]
            model.hold_weights(block, await node.all_gather(shard, model.shard_sizes(block)))
        values, targets = await model.load(batch)
        for block in model.blocks:
            values = await model.forward(block, batch, values)
        gradient = model.loss_gradient(batch, values, targets)
        for block in reversed(model.blocks):
            gradient = await model.backward(block, batch, gradient)
        own = model.no_gradient()
        for block in model.blocks:
            own[model.shard(block)] = await node.reduce_scatter(await model.take_gradient(block))
        return own
