from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_GRADIENTS, Capabilities
from manyhands.updates.blocks import BlockTopK, check_mean_over
from manyhands.updates.compression import Compression, MeanOver
from manyhands.utils.bounds import WithinOne
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("demo")
@dataclass(frozen=True, kw_only=True)
class DeMo(Strategy):
    """Workers send only the strongest frequencies of their own momentum, and step by the sign of the mean.

    With ``--optimizer sgd`` and no compression, this is all-reduce.
    """

    momentum_decay: WithinOne = 0.999
    """factor by which the unsent momentum decays in each step"""
    compression: OrText[Compression] = BlockTopK(0.01, dct=True)
    """how the momentum is compressed"""
    mean_over: MeanOver = "workers"
    """whether to average each frequency over all workers, or only over its senders, as the authors' code does"""

    tagline = "Workers send the strongest frequencies of their momentum."
    paper = "Peng, Quesnelle & Kingma 2024, DeMo: Decoupled Momentum Optimization"
    url = "https://arxiv.org/abs/2411.19870"
    sends = "2 (n − 1)/n · G per step"
    sends_gradients = True
    default_optimizer = "sign"
    symmetric = True

    @from_options
    def capabilities(self) -> Capabilities:
        return replace(MEAN_OF_GRADIENTS, takes_weighted_means=self.mean_over == "workers")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_mean_over(self.mean_over, self.compression)

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            gradient = await node.weighted(await node.gradient(batch), batch)
            node.step(await node.mean(gradient, decay=self.momentum_decay, over=self.mean_over))
