from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.nodes.message import Tensors
from manyhands.strategies.base import register
from manyhands.strategies.federated import Federated
from manyhands.utils.config.refusals import Refusal

if TYPE_CHECKING:
    from manyhands.nodes.node import Node


@register("fedsgd")
@dataclass(frozen=True, kw_only=True)
class FedSGD(Federated):
    """Each client computes one gradient over all its samples, and the server takes a step with the mean gradient.

    The step is one of the run's optimizer, whose state lasts from round to round. If all clients take part, this is
    full-batch SGD; without momentum, it equals federated averaging with one full-batch step. Clients compute their
    gradient ``batch_size`` samples at a time, which only matters for batch norm.
    """

    tagline = "One gradient per client and round."
    paper = "McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data"
    url = "https://arxiv.org/abs/1602.05629"
    sends = "C · (G + B) per round; server: n · C · P per round"
    sends_gradients = joint_steps = True
    refuses = tuple(
        Refusal(option, "it takes no local steps, only one gradient over all of a client's samples")
        for option in ("local_epochs", "local_steps")
    )

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        """The gradient [T], followed by the change of the batch statistics; for a global mean, also its weight."""
        weights = received[0]
        node.weights = weights
        gradient = await node.gradient(batch := node.whole_batch())
        reply = node.weights - weights
        reply[: len(gradient)] = gradient
        if not node.weighting.global_mean:
            return (reply,)
        # The server weighs replies by their samples, so these are per sample.
        samples = node.samples_of(node.rank)
        weight = (reply.new_ones(1) if node.weighting.sums else node.weighting.loss_weight(batch)) / samples
        reply[: len(gradient)] *= weight
        return reply, weight / self.cohort_size(len(node.workers)) if node.weighting.sums else weight

    def reply_sizes(self, node: "Node") -> tuple[int, ...]:
        return super().reply_sizes(node) + (1,) * node.weighting.global_mean

    def update(self, node: "Node", mean: Tensors, clients: Sequence[int]) -> None:
        reply, size = mean[0], node.layout.parameters
        node.step(node.weighting.relative(reply[:size], mean[1]) if node.weighting.global_mean else reply[:size])
        node.buffers.add_(reply[size:])
