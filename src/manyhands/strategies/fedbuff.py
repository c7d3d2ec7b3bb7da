from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.strategies.asynchronous import Asynchronous, ClientUpdate
from manyhands.strategies.base import register
from manyhands.updates.aggregation import Aggregation, UniformMean
from manyhands.utils.bounds import Count, Positive
from manyhands.utils.config.keywords import OrText

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fedbuff")
@dataclass(frozen=True, kw_only=True)
class FedBuff(Asynchronous):
    """The server collects a number of updates, from whichever clients are ready, and takes a step with their mean.

    By default, stale updates are divided by √(1 + staleness). All updates have equal weights, as in the paper;
    ``aggregation=mean`` weights them by samples. At the end of the training, the server takes a last step with the rest
    of the buffer. Statistics move towards those of the clients: adding late changes could make a variance negative.
    """

    aggregation: OrText[Aggregation] = UniformMean()
    """how the server combines the updates of a step"""
    buffer: Count = 4
    """updates per server step (K in the paper, which uses 10)"""
    server_lr: Positive = 1.0
    """factor for the server's steps (η_g in the paper). Lower it if the buffer is small, because the server then takes
    more steps"""

    tagline = "The server takes a step after every K client updates."
    paper = "Nguyen et al. 2022, Federated Learning with Buffered Asynchronous Aggregation"
    url = "https://arxiv.org/abs/2106.06639"
    sends = "P per round; server: n · P per round"

    @property
    def updates_per_step(self) -> int:
        return self.buffer

    def merge(self, node: "Node", updates: list[ClientUpdate]) -> None:
        replies = []
        for update in updates:
            factor = self.staleness.factor(update.staleness)
            replies.append([vector * factor for vector in update.reply])
            if len(node.buffers):
                size = node.layout.parameters
                replies[-1][0][size:].add_(update.start[size:] - node.buffers, alpha=factor)
            node.vector_bytes += 2 * sum(vector.nbytes for vector in update.reply)
        if len(replies) >= self.aggregation.min_clients:  # some clients may have dropped out
            samples = [float(node.samples_of(update.client)) for update in updates]
            (change,) = self.combine(node, replies, samples)
            self.apply(node, change, self.server_lr)

    def check(self, workers: int) -> None:
        super().check(workers)
        for size in {min(self.buffer, workers), workers % self.buffer or self.buffer}:
            self.aggregation.check(size)
