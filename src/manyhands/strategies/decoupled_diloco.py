from dataclasses import dataclass
from functools import reduce
from math import ceil
from operator import add
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.diloco import OuterNesterov
from manyhands.utils.bounds import NotNegative, Share

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    from manyhands.nodes.message import Message
    from manyhands.nodes.node import Node


@register("decoupled-diloco")
@dataclass(frozen=True, kw_only=True)
class DecoupledDiLoCo(OuterNesterov):
    """DiLoCo with a server that does not wait for slow workers.

    After each period, a worker sends its progress and trains on. The server takes an outer step once enough workers
    have sent theirs and the others have had a little more time. It sends the new weights to these workers, which add
    what they have learned since. The workers share the steps of an epoch, and fast workers take more of them.
    """

    quorum: Share = 0.5
    """the share of the workers whose progress the server needs for a step"""
    grace: NotNegative = 0.2
    """how long the server waits for more workers once it has its quorum, as a share of the time since its last step"""

    tagline = "DiLoCo that does not wait for stragglers."
    paper = "Douillard et al. 2026, Decoupled DiLoCo for Resilient Distributed Pre-training"
    url = "https://arxiv.org/abs/2604.21428"
    sends = "P every k steps; server: n · P every k steps"
    servers = 1
    evaluates_while_training = True
    joint_steps = False
    needs = frozenset({"next_number", "poll"})
    workers_keep_weights = True
    divisible = False
    symmetric = False

    async def worker(self, node: "Node") -> None:
        start, steps, waits = node.parameters.clone(), 0, False  # where its progress starts, and the steps since then
        async for message in node.incoming(node.server):
            for epoch in range(message.tag, node.plan.total):
                node.completed = epoch
                while (number := await node.next_shared_step()) is not None:
                    if waits and (answer := await node.poll()):
                        learned, node.weights = node.parameters - start, answer.tensors[0]
                        start, waits = node.parameters.clone(), False
                        node.parameters.add_(learned)
                    await node.learn(node.next_batch(number // len(node.workers)))
                    steps += 1
                    if steps >= self.length(node) and not waits:
                        await self.report(node, start, steps)
                        start, steps, waits = node.parameters.clone(), 0, True
                if steps and epoch + 1 == node.plan.total:
                    await self.report(node, start, steps)
                await node.send(node.server, tag=epoch)

    async def report(self, node: "Node", start: "Tensor", steps: int) -> None:
        """Send the progress, and batch statistics as they are: late differences could make a variance negative."""
        await node.send(node.server, node.compress(start - node.parameters), node.buffers, tag=steps)

    async def server(self, node: "Node") -> None:
        """End an epoch when one worker reports, with an empty message, that no step is left.

        The last epoch waits for all workers.
        """
        progress: dict[int, list[Message]] = {}  # by worker, which can report twice at the end of the training
        first_epoch, last, end = node.completed, await node.now(), 0.0
        async for epoch in node.epochs():
            if epoch == first_epoch:
                await node.broadcast(node.workers, tag=epoch)
            busy = len(node.workers) if epoch + 1 == node.plan.total else 1
            while busy:
                enough = len(progress) >= ceil(self.quorum * len(node.workers))
                message = await node.receive_any(end if enough else None)
                if message is None:
                    await self.merge(node, progress)
                    node.reached()
                    progress, last = {}, await node.now()
                elif message.tensors:
                    progress.setdefault(message.source, []).append(message)
                    if not enough or len(progress) == len(node.workers):
                        now = await node.now()
                        end = now + self.grace * (now - last) if len(progress) < len(node.workers) else now
                elif message.tag == epoch:
                    busy -= 1
            if epoch + 1 == node.plan.total and progress:
                await self.merge(node, progress)
                node.reached()

    async def merge(self, node: "Node", progress: "Mapping[int, Sequence[Message]]") -> None:
        """Take an outer step with the mean progress, weighted by steps, and answer these workers.

        The progress of missing workers counts as zero. Otherwise, two outer steps with half of the workers each would
        move the weights twice as far as one step with all workers.
        """
        reports, share, size = progress.values(), len(progress) / len(node.workers), len(node.parameters)
        steps = [sum(report.tag for report in own) for own in reports]
        changes = [reduce(add, (node.decompress(report.tensors[0], size) for report in own)) for own in reports]
        mean = node.average(changes, steps)
        self.outer_step(node.parameters, share * mean, node.kept("velocity", node.parameters * 0))
        node.buffers.lerp_(node.average([own[-1].tensors[1] for own in reports], steps), share)
        await node.broadcast(list(progress), node.weights, tag=node.plan.total)
