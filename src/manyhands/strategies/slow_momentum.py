from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.optim.schedule import NEGLIGIBLE_LR
from manyhands.strategies.base import register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.strategies.local_sgd import Periodic
from manyhands.utils.bounds import Decay, Positive

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("slow-momentum")
@dataclass(frozen=True, kw_only=True)
class SlowMomentum(Periodic):
    """Local SGD in which the mean progress of each period becomes a step with momentum.

    With ``slow_momentum=0`` and ``slow_lr=1``, this is local SGD.
    """

    slow_momentum: Decay = 0.5
    """momentum factor for the change of the averaged weights (β in the paper)"""
    slow_lr: Positive = 1.0
    """learning rate of the step with slow momentum (α in the paper)"""

    tagline = "Local SGD with momentum on the averaged progress."
    paper = "Wang et al. 2020, SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum"
    url = "https://arxiv.org/abs/1910.00643"
    sends = "2 (n − 1)/n · P every k steps"
    needs_anchor = True
    divides_by_lr = True
    capabilities = MEAN_OF_WEIGHTS

    async def worker(self, node: "Node") -> None:
        velocity = node.kept("velocity", node.zeros, role="other")
        async for batch in node.batches():
            await node.learn(batch)
            if self.ends_period(node, batch):
                weights = await self.average(node)
                if node.lr >= NEGLIGIBLE_LR:  # at the end of some schedules, the weights have not changed
                    anchor, mean = (vector[: len(velocity)] for vector in (self.anchor(node), weights))
                    velocity.mul_(self.slow_momentum).add_(anchor - mean, alpha=1 / node.lr)
                    weights = weights.clone()  # batch statistics remain plain means
                    weights[: len(velocity)] = anchor - self.slow_lr * node.lr * velocity
                self.adopt(node, weights)
