"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check split.py:Split --exercise split
"""

from manyhands.strategies import DividedModel


class Split(DividedModel):
    axis = "tensor"

    async def worker(self, node):
        model = node.model_part
        layers = [layer for block in model.blocks for layer in model.layers(block)]
        async for batch in node.batches():
            values, targets = await model.load(batch)
            for layer in layers:
                ...  # model.forward of layer.whole and of layer.share, model.add_up, and layer.adds
            gradient = model.loss_gradient(batch, values, targets)
            for layer in reversed(layers):
                ...  # the same in reverse, with model.backward
            node.step(await model.clip(await model.take_gradient()))
