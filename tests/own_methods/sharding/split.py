"""Tensor parallelism: the workers split pairs of dense layers by columns and rows."""

from manyhands.strategies import DividedModel


class Split(DividedModel):
    axis = "tensor"

    async def worker(self, node):
        model = node.model_part
        layers = [layer for block in model.blocks for layer in model.layers(block)]
        async for batch in node.batches():
            values, targets = await model.load(batch)
            for layer in layers:
                inner = values
                if layer.whole:
                    inner = await model.forward(layer.whole, batch, inner)
                if layer.share:
                    inner = await model.add_up(await model.forward(layer.share, batch, inner))
                values = values + inner if layer.adds else inner
            gradient = model.loss_gradient(batch, values, targets)
            for layer in reversed(layers):
                inner = gradient
                if layer.share:
                    inner = await model.backward(layer.share, batch, inner)
                    if inner is not None:
                        inner = await model.add_up(inner)
                if layer.whole:
                    inner = await model.backward(layer.whole, batch, inner)
                gradient = gradient + inner if layer.adds else inner
            node.step(await model.clip(await model.take_gradient()))
