from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.strategies.local_sgd import Periodic
from manyhands.updates.chunks import elementwise
from manyhands.updates.nesterov import nesterov_step
from manyhands.utils.bounds import Decay, Positive

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@dataclass(frozen=True, kw_only=True)
class OuterNesterov(Periodic):
    """The mean progress of the workers in a period is the gradient of an outer step with Nesterov momentum."""

    outer_lr: Positive = 0.7
    """learning rate of the outer step"""
    outer_momentum: Decay = 0.9
    """Nesterov momentum of the outer step"""

    default_optimizer = "adamw"

    @elementwise
    def outer_step(self, weights: "Tensor", gradient: "Tensor", velocity: "Tensor") -> None:
        """Change ``weights`` and ``velocity`` in place."""
        nesterov_step(weights, gradient, velocity, lr=self.outer_lr, momentum=self.outer_momentum)


@register("diloco")
@dataclass(frozen=True, kw_only=True)
class DiLoCo(OuterNesterov):
    """Workers take many local AdamW steps; their mean progress is then the gradient of an outer Nesterov step.

    AdamW is the default, but you can choose another optimizer for the run. With ``outer_lr=1``, ``outer_momentum=0``
    and SGD, this is local SGD.
    """

    tagline = "Local AdamW steps, then a shared Nesterov step."
    paper = "Douillard et al. 2023, DiLoCo: Distributed Low-Communication Training of Language Models"
    url = "https://arxiv.org/abs/2311.08105"
    sends = "2 (n − 1)/n · P every k steps"
    capabilities = replace(MEAN_OF_WEIGHTS, works_in_chunks=True)

    async def worker(self, node: "Node") -> None:
        velocity = node.kept("velocity", node.zeros, role="other")
        async for batch in node.batches():
            await node.learn(batch)
            if self.ends_period(node, batch):
                await node.outer_update(self.outer_step, self.anchor(node), velocity)
                await self.average_statistics(node)
