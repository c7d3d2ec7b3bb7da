"""A pipeline in which each stage alternates between one forward and one backward pass."""

from manyhands.strategies import DividedModel


class OneFOneB(DividedModel):
    axis = "pipeline"
    micro_batches = 8

    async def worker(self, node):
        model = node.model_part
        stages = model.groups["pipeline"]
        is_first, is_last = node.rank == stages[0], node.rank == stages[-1]
        warm_up = stages[-1] - node.rank
        async for batch in node.batches():
            parts = model.micro_batches(batch, self.micro_batches)
            for turn in range(len(parts) + warm_up):
                if turn < len(parts):
                    if is_first:
                        inputs, _ = await model.load(parts[turn])
                    else:
                        (inputs,) = await node.receive(node.rank - 1)
                    outputs = await model.forward(0, parts[turn], inputs)
                    if not is_last:
                        await node.send(node.rank + 1, outputs)
                if turn >= warm_up:
                    part = parts[turn - warm_up]
                    if is_last:
                        _, targets = await model.load(part)
                        gradient = model.loss_gradient(part, outputs, targets)
                    else:
                        (gradient,) = await node.receive(node.rank + 1)
                    gradient = await model.backward(0, part, gradient)
                    if not is_first:
                        await node.send(node.rank - 1, gradient)
            node.step(await model.clip(await model.take_gradient()))
