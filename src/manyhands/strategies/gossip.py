from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import product
from typing import TYPE_CHECKING, Literal

from manyhands.learner.mesh import Ranks
from manyhands.strategies.base import Kept, Strategy, from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_NEIGHBOURS, Capabilities
from manyhands.strategies.topology import Ring, Topology
from manyhands.updates.compression import Uncompressed, is_residual
from manyhands.updates.statistics import join, split
from manyhands.utils.bounds import Share
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.message import Message
    from manyhands.nodes.node import Node


Order = Literal["adapt-with-combine", "adapt-then-combine"]


@dataclass(frozen=True, kw_only=True)
class Decentralised(Strategy):
    """Each worker talks only to its neighbours in a graph."""

    topology: OrText[Topology] = Ring()
    """who talks to whom"""

    capabilities = Capabilities(takes_weighted_means=False)

    def check(self, workers: int) -> None:
        self.topology.check(workers)


@register("gossip")
@dataclass(frozen=True, kw_only=True)
class Gossip(Decentralised):
    """D-PSGD: every worker averages its weights with those of its neighbours while it computes its gradient.

    So the gradient belongs to the weights before the average: x ← W x − η ∇F(x). With the other ``order``, workers
    average after the step: x ← W (x − η ∇F(x)). On the complete graph, all workers then have the same weights after
    each step.

    With compression, this is CHOCO-SGD (Koloskova et al. 2019, https://arxiv.org/abs/1902.00340): workers keep an
    estimate of each neighbour's weights, and send only what changes it. With a large consensus step γ, the errors of
    these estimates grow without limit. So the default is γ = δ, the quality of the compression (`Compression.quality`).
    Statistics are sent and mixed as without compression.
    """

    order: Order = "adapt-with-combine"
    """average while computing the gradient (adapt-with-combine, D-PSGD), or after the step (adapt-then-combine)"""
    consensus_step: Share | Literal["auto"] = "auto"
    """how far to move towards the neighbours' mean (γ in CHOCO-SGD). auto chooses 1, or a smaller value if the
    compression is strong"""

    tagline = "Workers average with their neighbours only."
    paper = "Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?"
    url = "https://arxiv.org/abs/1705.09056"
    sends = "d · P per step"

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            place, workers = node.place, node.workers
            mixing = {workers[j]: share for j, share in self.topology.mixing(place, len(workers), batch.step).items()}
            receivers = [workers[j] for j in self.topology.neighbours(place, len(workers), batch.step)]
            sources = [rank for rank in mixing if rank != node.rank]
            if self.order == "adapt-then-combine":
                await node.learn(batch)
                await node.broadcast(receivers, own := self.outgoing(node))
                node.weights = self.combine(node, mixing, own, await node.gather(sources))
            else:
                await node.broadcast(receivers, own := self.outgoing(node))
                await node.ask(sources)  # their weights travel while it computes
                with statistics_aside(node) as put_aside:
                    step = await node.prepare_step(batch)
                    put_aside()  # like the step, a counter's change comes after the mean, which would dilute it
                    node.weights = self.combine(node, mixing, own, await node.gather(sources))
                step()

    @from_options
    def capabilities(self) -> Capabilities:
        if isinstance(self.compression, Uncompressed):
            return replace(MEAN_OF_NEIGHBOURS, needs_master_weights=self.consensus_step not in ("auto", 1))
        return replace(MEAN_OF_NEIGHBOURS, needs_master_weights=True, initial_weights="kept")

    def regroup(self, kept: Kept, present: Ranks, samples: Sequence[int]) -> None:
        for own in kept.values():
            own.clear()  # with compression, new neighbours have no estimate of each other: all start again

    def rebase_state(self, node: "Node", places: Sequence[slice]) -> None:
        for name, place in product(filter(is_residual, node.state), places):
            node.state[name][place] = 0  # it is the error of the estimates, which are exact again

    def outgoing(self, node: "Node") -> "Tensor":
        """What the neighbours receive: the weights, or the compressed change of the parameters, and statistics."""
        if isinstance(self.compression, Uncompressed):
            return node.weights
        sent = node.kept("sent", node.initial_weights, role="anchor")[: len(node.parameters)]
        payload = node.compress(join(node.parameters - sent, node.buffers))
        sent.copy_(node.parameters)
        return payload

    def combine(self, node: "Node", mixing: dict[int, float], own: "Tensor", messages: "list[Message]") -> "Tensor":
        """The weights, moved by the differences to the neighbours: x + γ · Σⱼ wⱼ · (x̂ⱼ − x̂), where x̂ are estimates."""
        received = {message.source: message.tensors[0] for message in messages} | {node.rank: own}
        gamma = self.consensus_step
        if isinstance(self.compression, Uncompressed):
            mean = node.average([received[rank] for rank in mixing], list(mixing.values()))
            return mean if gamma == "auto" or gamma == 1 else node.weights.lerp(mean, gamma)
        if gamma == "auto":
            gamma = self.compression.quality(node.layout.layers(len(node.parameters)))
        kept = {rank: node.kept(f"estimate-{rank}", node.initial_weights, role="anchor") for rank in mixing}
        estimates = {rank: estimate[: len(node.parameters)] for rank, estimate in kept.items()}
        statistics = []
        for rank, estimate in estimates.items():
            change, theirs = split(node.decompress(received[rank], len(node.weights)), len(node.buffers))
            estimate += change
            statistics.append(node.buffers if rank == node.rank else theirs)
        mean = node.average(list(estimates.values()), list(mixing.values()))
        parameters = node.parameters.add(mean - estimates[node.rank], alpha=gamma)
        if not len(node.buffers):
            return parameters
        share = 1.0 if self.consensus_step == "auto" else gamma
        return join(parameters, node.buffers.lerp(node.average(statistics, list(mixing.values())), share))

    def check(self, workers: int) -> None:
        super().check(workers)
        if not self.topology.balanced(workers):
            raise UserError(
                f"topology {self.topology.label} gives some workers more influence than others, which gossip cannot "
                "correct: use push-sum"
            )
        if not isinstance(self.compression, Uncompressed) and self.topology.period(workers) > 1:
            raise UserError(
                f"gossip cannot use compression with {self.topology}, because its neighbours change from step to step: "
                "use a fixed topology"
            )


@contextmanager
def statistics_aside(node: "Node") -> Iterator[Callable[[], None]]:
    """Yield a function that undoes the changes of the statistics since the block began; its end adds them again.

    Those of norm layers stay as they are: running means only become slower if they are diluted.
    """
    layout = node.layout
    if not (places := layout.own_statistics):
        yield lambda: None
        return
    before = layout.take(node.weights, places)
    change = before * 0

    def put_aside() -> None:
        change.add_(layout.take(node.weights, places) - before)
        layout.put(node.weights, places, before)

    yield put_aside
    layout.put(node.weights, places, layout.take(node.weights, places) + change)
