from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_GRADIENTS

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("peer-gradients")
@dataclass(frozen=True, kw_only=True)
class PeerGradients(Strategy):
    """Each worker sends its gradient to every other worker, and takes a step with the mean of all gradients.

    The result is the same as with all-reduce, but each worker sends N − 1 whole gradients per step, not 2(N − 1)/N.
    """

    tagline = "Every worker sends its gradient to all others."
    paper = "Strom 2015, Scalable Distributed DNN Training Using Commodity GPU Cloud Computing"
    url = "https://www.isca-archive.org/interspeech_2015/strom15_interspeech.html"
    sends = "(n − 1) · G per step"
    averages_gradients = True
    capabilities = replace(MEAN_OF_GRADIENTS, takes_weighted_means=False)

    async def worker(self, node: "Node") -> None:
        peers = [rank for rank in node.workers if rank != node.rank]
        async for batch in node.batches():
            payloads = {node.rank: node.compress(await node.weighted(await node.gradient(batch), batch))}
            await node.broadcast(peers, payloads[node.rank])
            for rank in peers:
                (payloads[rank],) = await node.receive(rank)
            gradients = [node.decompress(payloads[rank], node.layout.parameters) for rank in node.workers]
            node.step(node.average(gradients))
