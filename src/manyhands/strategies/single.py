from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands.strategies.base import Strategy, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.utils.config.refusals import Refusal
from manyhands.utils.errors import OptionName, UserError

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("single")
@dataclass(frozen=True, kw_only=True)
class Single(Strategy):
    """One worker with all the data: minibatch SGD, the baseline for every speedup."""

    tagline = "One worker with all the data."
    paper = "Robbins & Monro 1951, A Stochastic Approximation Method"
    url = "https://doi.org/10.1214/aoms/1177729586"
    sends = "nothing"
    capabilities = replace(MEAN_OF_WEIGHTS, initial_weights="unused", works_in_chunks=True)
    refuses = (Refusal("compression", "it sends nothing"),)

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            await node.learn(batch)

    def check(self, workers: int) -> None:
        if workers != 1:
            raise UserError(
                "single trains on one worker: use ", OptionName("--workers"), f" 1, not {workers}, or another strategy"
            )
