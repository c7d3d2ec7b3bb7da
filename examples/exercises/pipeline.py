"""Replace each ``...`` with your code. Then check it:

manyhands strategies --check pipeline.py:OneFOneB --exercise pipeline
"""

from manyhands.strategies import DividedModel


class OneFOneB(DividedModel):
    axis = "pipeline"
    micro_batches = 8

    async def worker(self, node):
        model = node.model_part
        stages = model.groups["pipeline"]  # the ranks, from the first stage to the last
        stage = stages.index(node.rank)
        async for batch in node.batches():
            parts = model.micro_batches(batch, self.micro_batches)
            ...  # a forward and a backward pass of each part through block 0, with node.send and node.receive
            node.step(await model.clip(await model.take_gradient()))
