from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, register
from manyhands.strategies.helpers.refusals import inaccurate_compression
from manyhands.utils.bounds import Count, Share

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("elastic-averaging")
@dataclass(frozen=True, kw_only=True)
class ElasticAveraging(Strategy):
    """EASGD: a centre and the workers pull on each other's weights, and each worker trains at its own pace.

    Every ``period`` steps, a worker sends its weights x. Then both move by α · (x − centre), with α = ``pull`` / N: the
    worker towards the centre, and the centre towards the worker. Meanwhile, the worker computes its next gradient at x.
    The centre's weights are the result. The workers share the steps of an epoch, and fast workers take more of them.

    With Nesterov momentum, x are the weights at which the gradient is computed, as in torch; the paper's EAMSGD sends
    the weights before this look ahead.
    """

    period: Count = 10
    """steps of a worker between two exchanges (τ in the paper)"""
    pull: Share = 0.9
    """how strongly all workers together move the server's weights (β in the paper)"""

    tagline = "Workers and a server pull each other's weights closer."
    paper = "Zhang, Choromanska & LeCun 2015, Deep learning with Elastic Averaging SGD"
    url = "https://arxiv.org/abs/1412.6651"
    sends = "P every k steps; server: n · P every k steps"
    servers = 1
    needs = frozenset({"next_number"})
    evaluates_while_training = True
    joint_steps = False
    workers_keep_weights = True
    refuses = (inaccurate_compression("worker and centre must know each other's weights"),)

    async def worker(self, node: "Node") -> None:
        alpha = self.pull / len(node.workers)
        async for message in node.incoming(node.server):
            for epoch in range(message.tag, node.plan.total):
                node.completed = epoch
                while (number := await node.next_shared_step()) is not None:
                    batch = node.next_batch(number // len(node.workers))
                    exchanges = batch.number % self.period == 0
                    if exchanges:
                        await node.send(node.server, node.compressor.encode(node.weights))
                    step = await node.prepare_step(batch)
                    if exchanges:
                        (difference,) = await node.receive(node.server)
                        node.weights -= node.decompress(difference, len(node.weights)) * alpha
                    step()
                await node.send(node.server, tag=epoch)

    async def server(self, node: "Node") -> None:
        """End an epoch when one worker reports, with an empty message, that no step is left.

        The last epoch waits for all workers.
        """
        alpha, first_epoch = self.pull / len(node.workers), node.completed
        async for epoch in node.epochs():
            if epoch == first_epoch:
                await node.broadcast(node.workers, tag=epoch)
            busy = len(node.workers) if epoch + 1 == node.plan.total else 1
            while busy:
                message = await node.receive_any()
                if message.tensors:
                    weights = node.decompress(message.tensors[0], len(node.weights))
                    difference = node.compressor.encode(weights - node.weights)
                    node.weights += node.decompress(difference, len(node.weights)) * alpha
                    node.reached()
                    await node.send(message.source, difference)
                elif message.tag == epoch:
                    busy -= 1
