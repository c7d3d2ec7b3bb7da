from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

from manyhands.strategies.base import Strategy, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_WEIGHTS
from manyhands.utils.bounds import Count, Positive, Whole
from manyhands.utils.config.refusals import Refusal

if TYPE_CHECKING:
    from manyhands.nodes.node import Node
    from manyhands.nodes.streams.progress_stream import ProgressStream


@register("streaming-sgd")
@dataclass(frozen=True, kw_only=True)
class StreamingSGD(Strategy):
    """During each step, a slice of every worker's progress travels at one bit per weight; no step waits for it.

    When the slice arrives, the shared weights move by the workers' mean, and each worker replaces its own contribution
    by that mean. All workers have the same shared weights after every step; they are the result. The merge is that of
    CocktailSGD, and works with any optimizer.
    """

    period: Count = 1
    """number of slices into which the progress is cut. One is sent after each step, so a slower link needs more"""
    overlap: Count = 1
    """number of steps that a slice has to arrive. A longer latency or uneven steps need more"""
    outer_lr: Positive = 1.0
    """factor by which a worker multiplies the progress that it sends. The optimizer's learning rate stays as it is"""
    ramp: Whole = 0
    """number of steps over which that factor grows from 1, because training is less stable at the start"""
    reduce: Literal["gather", "slices"] = "gather"
    """with gather, each worker sends its signs to all others. With slices, each averages a part of the signs, and sends
    that back. This saves bytes, but doubles the delay"""

    tagline = "One bit per weight, sent while the workers compute."
    paper = "Wang et al. 2023, CocktailSGD: Fine-tuning Foundation Models over 500Mbps Networks"
    url = "https://proceedings.mlr.press/v202/wang23t.html"
    joint_steps = False
    capabilities = replace(MEAN_OF_WEIGHTS, has_shared_weights=True)
    refuses = (Refusal("compression", "it always sends one bit per weight", advice="remove it, or raise the period"),)

    @property
    def sends(self) -> str:
        signs, extra = ("2/n · G/30", 76) if self.reduce == "slices" else ("G/30", 38)
        once = "(n − 1) · (G/30 + B) once"
        return f"at most (n − 1) · ({signs} + B) every k steps, and {once}, and {extra} (n − 1) per step"

    @property
    def steps_in_flight(self) -> int:
        """The steps after which a message has reached the shared weights."""
        return 2 * self.overlap if self.reduce == "slices" else self.overlap

    def statistics_period(self, workers: int) -> int:
        """Return the steps between two messages with buffers. These go to all workers, so slices make them rarer."""
        return max(self.period * max(workers // 2, 1) if self.reduce == "slices" else self.period, self.overlap)

    async def worker(self, node: "Node") -> None:
        stream = self._stream(node)
        async for batch in node.batches():
            await node.learn(batch)
            await stream.exchange(
                batch.step,
                stream.part(batch.step % self.period, self.period),
                rate=self._rate(batch.step),
                merge_until=batch.step - self.overlap,
                with_statistics=batch.step % self.statistics_period(len(node.workers)) == 0,
            )
            if node.plan.ends_after(batch.step + 1):
                await stream.flush(self.outer_lr)

    async def finish(self, node: "Node") -> None:
        await self._stream(node).flush(self.outer_lr)

    def rebase_state(self, node: "Node", places: Sequence[slice]) -> None:
        from manyhands.nodes.streams.sliced_stream import forget_unsent

        forget_unsent(node)

    def _rate(self, step: int) -> float:
        return 1 + (self.outer_lr - 1) * step / self.ramp if step < self.ramp else self.outer_lr

    def _stream(self, node: "Node") -> "ProgressStream":
        from manyhands.nodes.streams.progress_stream import (
            ProgressStream,  # it imports torch, which a list of options does not
        )
        from manyhands.nodes.streams.sliced_stream import SlicedStream

        return SlicedStream(node) if self.reduce == "slices" else ProgressStream(node)
