"""Data parallelism in which buckets of the gradient travel while the backward pass goes on."""

from dataclasses import dataclass

import torch

from manyhands.strategies import DividedModel


@dataclass(frozen=True, kw_only=True)
class Buckets(DividedModel):
    bucket_bytes: int = 60_000

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.model_part.clip(await self.bucketed_mean(node, batch)))

    async def bucketed_mean(self, node, batch):
        """Return the mean gradient of all workers."""
        model = node.model_part
        values, targets = await model.load(batch)
        for block in model.blocks:
            values = await model.forward(block, batch, values)
        gradient = model.loss_gradient(batch, values, targets)
        bucket, started = [], []
        for block in reversed(model.blocks):
            gradient = await model.backward(block, batch, gradient)
            bucket.insert(0, await model.take_gradient(block))
            if block == 0 or sum(part.nbytes for part in bucket) >= self.bucket_bytes:
                started.append(await node.start_all_reduce(torch.cat(bucket)))
                bucket = []
        return torch.cat([await pending.wait() for pending in reversed(started)])
