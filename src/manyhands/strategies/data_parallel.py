from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, register

if TYPE_CHECKING:
    from manyhands.learner.mesh import Ranks
    from manyhands.nodes.node import Node


@register("data-parallel")
@dataclass(frozen=True, kw_only=True)
class DataParallel(Strategy):
    """A root worker sends all others the weights and a part of each batch, collects their gradients, and takes a step.

    This is what torch's DataParallel does on one host. The root is the first worker. It holds all the data and also
    computes a part of the batch. The step is that of one worker on the whole batch, as with all-reduce and
    ``--loss-mean global``, but all traffic passes through the root. Batch statistics come from the root alone.
    """

    tagline = "One root sends out weights and slices of the batch."
    paper = "Paszke et al. 2019, PyTorch: An Imperative Style, High-Performance Deep Learning Library"
    url = "https://arxiv.org/abs/1912.01703"
    sends = "G per step; root: (n − 1) · (P + X) per step"
    averages_gradients = True
    supported_faults = frozenset[str]()

    def coordinators(self, workers: "Ranks", servers: range) -> "Ranks":
        return workers[:1]

    async def worker(self, node: "Node") -> None:
        if node.rank == node.coordinators[0]:
            await self.root(node)
        else:
            await self.replica(node)

    async def root(self, node: "Node") -> None:
        async for batch in node.batches():
            samples = await node.load(batch)
            parts = zip(*(tensor.tensor_split(len(node.workers)) for tensor in samples), strict=True)
            slices = dict(zip(node.workers, parts, strict=True))
            busy = [rank for rank in node.workers if len(slices[rank][-1])]
            for rank in busy[1:]:
                await node.send(rank, node.weights, *slices[rank], tag=batch.number)
            gradients = [await node.gradient(own := replace(batch, tensors=slices[node.rank]))]
            replies = await node.gather(busy[1:])
            gradients += [node.decompress(payload, node.layout.parameters) for payload, *_ in replies]
            if node.weighting.sums:
                node.step(node.average(gradients) * len(busy))
            elif node.weighting.is_uneven:
                weights = [node.weighting.loss_weight(own), *(weight for _, weight in replies)]
                node.step(node.average(node.weighting.by_weight(gradients, weights)))
            else:
                node.step(node.average(gradients, [len(slices[rank][-1]) for rank in busy]))

    async def replica(self, node: "Node") -> None:
        async for message in node.incoming(node.coordinators[0]):
            node.weights, *samples = message
            gradient = await node.gradient(batch := node.batch_source.batch_of(samples, message.tag))
            weight = [node.weighting.loss_weight(batch)] if node.weighting.is_uneven else []
            await node.send(message.source, node.compress(gradient), *weight)
