from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, register
from manyhands.strategies.capabilities import MEAN_OF_WEIGHTS
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import OptionName, UserError

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("single")
@dataclass(frozen=True, kw_only=True)
class Single(Strategy):
    """One worker with all the data: minibatch SGD, the baseline for every speedup."""

    paper = "Robbins & Monro 1951, A Stochastic Approximation Method"
    url = "https://doi.org/10.1214/aoms/1177729586"
    sends = "nothing"
    capabilities = replace(MEAN_OF_WEIGHTS, initial_weights="unused", works_in_chunks=True)

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            await node.learn(batch)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.compression, Uncompressed):
            raise UserError(
                "single sends nothing that could be compressed: do not use ", OptionName("--strategy.compression")
            )

    def check(self, workers: int) -> None:
        if workers != 1:
            raise UserError(
                "single trains on one worker: use ", OptionName("--workers"), f" 1, not {workers}, or another strategy"
            )
