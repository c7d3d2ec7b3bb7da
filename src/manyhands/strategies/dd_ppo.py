from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, from_options, register
from manyhands.utils.bounds import Share

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("dd-ppo")
@dataclass(frozen=True, kw_only=True)
class DDPPO(Strategy):
    """All workers act, then learn together as with all-reduce. When enough of them have acted, the others stop early.

    So the others wait less for a slow environment or a slow worker. Workers that were stopped learn from the steps that
    they have taken.
    """

    preempt: Share = 0.6
    """share of the workers that must have finished acting before the others stop; with 1, nobody stops early"""

    tagline = "All-reduce in which stragglers cut their rollouts short."
    paper = "Wijmans et al. 2020, DD-PPO: Learning Near-Perfect PointGoal Navigators from 2.5 Billion Frames"
    url = "https://arxiv.org/abs/1911.00357"
    sends = "2 · (n − 1)/n · G per step"
    algorithm = "ppo"
    needs = frozenset({"next_number", "halt"})

    @from_options
    def order_matters(self) -> bool:
        return self.preempt < 1

    async def worker(self, node: "Node") -> None:
        enough = ceil(self.preempt * len(node.workers))
        async for step in node.steps():
            node.timeline.job = step  # the number by which others can stop this worker
            if await node.act() and await node.next_number(step, len(node.workers)) == enough - 1:
                await node.halt([worker for worker in node.workers if worker != node.rank], step)
            node.step(await node.mean_gradient(node.next_batch(step)))
