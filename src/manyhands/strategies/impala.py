from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from manyhands.strategies.base import Strategy, register
from manyhands.updates.compression import Compression, Uncompressed

if TYPE_CHECKING:
    from manyhands.nodes.message import Tensors
    from manyhands.nodes.node import Node


@register("impala")
@dataclass(frozen=True, kw_only=True)
class Impala(Strategy):
    """Actors send their experience to a learner, which takes a step with each batch and answers with its weights.

    Actors do not wait for each other. So the weights of an actor can be some steps old when the learner uses its batch.
    V-trace corrects for this. The tag of a message is the version of the weights.
    """

    tagline = "Many actors send their experience to one learner."
    paper = "Espeholt et al. 2018, IMPALA: Scalable Distributed Deep-RL with Importance Weighted Actor-Learners"
    url = "https://arxiv.org/abs/1802.01561"
    sends = "X per step; server: n · P per step"
    algorithm = "v-trace"
    servers = 1
    evaluates_while_training = True
    joint_steps = False
    compression: ClassVar[Compression] = Uncompressed()  # type: ignore[misc]  # no option: it sends no updates

    async def worker(self, node: "Node") -> None:
        async for message in node.incoming(node.server):
            (node.weights,) = message.tensors
            await node.send(node.server, *await node.load(node.next_batch()), tag=message.tag)

    async def server(self, node: "Node") -> None:
        updates = node.timeline.steps_per_epoch * len(node.workers)
        version, to_start = node.completed * updates, (node.plan.total - node.completed) * updates
        async for epoch in node.epochs():
            if to_start == (node.plan.total - epoch) * updates:  # nobody has started yet
                await node.broadcast(node.workers[:to_start], node.weights, tag=version)
                to_start -= len(node.workers)
            for number in range(updates):
                node.timeline.advance(number / updates)
                message = await node.receive_any()
                node.meter.count_staleness(version - message.tag)
                await self.learn(node, message.tensors, version)
                node.reached((number + 1) / updates)
                version += 1
                if to_start:
                    await node.send(message.source, node.weights, tag=version)
                    to_start -= 1

    async def learn(self, node: "Node", experience: "Tensors", version: int) -> None:
        """Take a step with what an actor has sent."""
        node.step(await node.gradient(node.batch_source.batch_of(experience, version)))
