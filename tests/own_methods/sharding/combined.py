"""ZeRO-3 between the copies of a model whose layers are split: FSDP with tensor parallelism."""

from manyhands.strategies import DividedModel


class Combined(DividedModel):
    shards_weights = True

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.shard_gradient(node, batch)))

    async def shard_gradient(self, node, batch):
        model = node.model_part
        values, targets = await model.load(batch)
        for block in model.blocks:
            await model.gather_weights(block)
            for layer in model.layers(block):
                if layer.whole:
                    values = await model.forward(layer.whole, batch, values)
                if layer.share:
                    values = await model.add_up(await model.forward(layer.share, batch, values))
            model.free_weights(block)  # after the forward pass
        gradient, own = model.loss_gradient(batch, values, targets), model.no_gradient()
        for block in reversed(model.blocks):
            await model.gather_weights(block)
            for layer in reversed(model.layers(block)):
                if layer.share:
                    gradient = await model.backward(layer.share, batch, gradient)
                    if gradient is not None:
                        gradient = await model.add_up(gradient)
                if layer.whole:
                    gradient = await model.backward(layer.whole, batch, gradient)
            model.free_weights(block)  # after the backward pass
            own[model.shard(block)] = await node.reduce_scatter(await model.take_gradient(block))
        return own
