from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS, Capabilities
from manyhands.strategies.local_sgd import Periodic
from manyhands.updates.blocks import BlockTopK, check_mean_over
from manyhands.updates.chunks import elementwise
from manyhands.updates.compression import Compression, MeanOver
from manyhands.utils.bounds import Positive, WithinOne
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@register("sparse-loco")
@dataclass(frozen=True, kw_only=True)
class SparseLoCo(Periodic):
    """Local AdamW steps; then each worker sends the largest numbers of its progress, with 2 bits each.

    What a worker does not send stays in its memory, fades, and takes the place of the outer momentum in DiLoCo.
    """

    outer_lr: Positive = 1.0
    """learning rate of the outer step"""
    error_decay: WithinOne = 0.95
    """factor by which the unsent progress decays in each period"""
    compression: OrText[Compression] = BlockTopK(0.02, bits=2)
    """how the progress is compressed"""
    mean_over: MeanOver = "workers"
    """whether to average each value over all workers, or only over its senders, as the authors' code does"""

    tagline = "DiLoCo that sends one value in fifty."
    paper = "Sarfi et al. 2025, Communication Efficient LLM Pre-training with SparseLoCo"
    url = "https://arxiv.org/abs/2508.15706"
    sends = "2 (n − 1)/n · P every k steps"
    needs_anchor = True
    default_optimizer = "adamw"

    @from_options
    def capabilities(self) -> Capabilities:
        return replace(MEAN_OF_WEIGHTS, takes_weighted_means=self.mean_over == "workers")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_mean_over(self.mean_over, self.compression)

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            await node.learn(batch)
            if self.ends_period(node, batch):
                await node.outer_update(self._descend, self.anchor(node), decay=self.error_decay, over=self.mean_over)
                await self.average_statistics(node)

    @elementwise
    def _descend(self, weights: "Tensor", gradient: "Tensor") -> None:
        weights -= self.outer_lr * gradient
