"""Synchronous data parallelism, as in DistributedDataParallel. It is the simplest example of a strategy."""

from dataclasses import dataclass, replace
from math import prod
from typing import TYPE_CHECKING, Literal

from manyhands.nodes.collectives import Collective, Native
from manyhands.strategies.base import Strategy, from_options, register
from manyhands.strategies.helpers.capabilities import MEAN_OF_GRADIENTS, MEAN_OF_WEIGHTS, Capabilities
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.keywords import OrText
from manyhands.utils.errors import OptionName, UserError
from manyhands.utils.pytorch.tensors import to_float64

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.nodes.node import Node


@register("all-reduce")
@dataclass(frozen=True, kw_only=True)
class AllReduce(Strategy):
    """Synchronous SGD: every worker takes a step with the mean gradient of all workers.

    One worker is plain SGD, and N workers with batch size b equal one worker with batch size N · b; with padding or
    class weights, that needs ``--loss-mean global``. The native collective overlaps with the backward pass, in buckets,
    as DistributedDataParallel does. So does eden. Other collectives and compressions wait for the whole gradient.

    With Adasum, every worker takes a step of its own optimizer with its own gradient. The workers then combine these
    steps, and all of them take the result.
    """

    collective: OrText[Collective] = Native()
    """the algorithm of the all-reduce. With native, Gloo or NCCL chooses it. The choices are"""
    combine: Literal["mean", "adasum"] = "mean"
    """how to combine the workers' steps: mean or adasum. Adasum averages parallel steps, and adds orthogonal steps
    (Maleki et al. 2020)"""

    tagline = "Synchronous SGD, as in PyTorch DDP."
    paper = "Li et al. 2020, PyTorch Distributed: Experiences on Accelerating Data Parallel Training"
    url = "https://arxiv.org/abs/2006.15704"

    async def worker(self, node: "Node") -> None:
        async for batch in node.batches():
            if self.combine == "adasum":
                before = node.parameters.clone()
                await node.learn(batch)
                node.parameters.copy_(before + await adasum(node, node.parameters - before))
            elif node.setup.own_update and node.setup.everybody == 1:  # the task's update gives no gradient to average
                await node.learn(batch)
            else:
                node.step(await node.mean_gradient(batch, self.collective))

    @from_options
    def capabilities(self) -> Capabilities:
        if self.combine == "adasum":
            return replace(
                MEAN_OF_WEIGHTS, takes_weighted_means=False, needs_whole_layers=True, initial_weights="unused"
            )
        return replace(MEAN_OF_GRADIENTS, works_in_chunks=isinstance(self.compression, Uncompressed))

    @from_options
    def averages_gradients(self) -> bool:
        return self.combine == "mean"

    divisible = symmetric = sends_gradients = averages_gradients

    @property
    def sends(self) -> str:
        return "log₂ n · G per step" if self.combine == "adasum" else "2 (n − 1)/n · G per step"

    def __post_init__(self) -> None:
        super().__post_init__()
        native = isinstance(self.collective, Native) and isinstance(self.compression, Uncompressed)
        if self.combine == "adasum" and not native:
            raise UserError(
                OptionName("--strategy.combine"),
                " adasum sends its own messages: do not use ",
                OptionName("--strategy.collective"),
                " or ",
                OptionName("--strategy.compression"),
            )

    def check(self, workers: int) -> None:
        if self.combine == "adasum" and workers & (workers - 1):
            raise UserError(
                "adasum combines workers in pairs: ", OptionName("--workers"), f" must be a power of two, not {workers}"
            )


async def adasum(node: "Node", vector: "Tensor") -> "Tensor":
    """The Adasum over all workers of a vector over the parameters, float32 [T]. All workers get the same bits.

    It combines two steps a and b layer by layer: (1 − a·b / 2‖a‖²) a + (1 − a·b / 2‖b‖²) b. This adds orthogonal
    steps and averages parallel ones. Workers exchange whole vectors with log N partners, by recursive doubling, so N
    must be a power of two.

    Maleki et al. 2020, Scaling Distributed Training with Adaptive Summation, https://arxiv.org/abs/2006.02924
    """
    workers = len(node.workers)
    assert workers & (workers - 1) == 0, f"{workers} workers are not a power of two"
    sizes = [prod(shape) for shape in node.layout.shapes] or [len(vector)]
    for power in range(workers.bit_length() - 1):
        partner = node.workers[node.place ^ (1 << power)]
        await node.send(partner, vector)
        (other,) = await node.receive(partner)
        vector = vector.clone()
        for a, b in zip(vector.split_with_sizes(sizes), other.split_with_sizes(sizes), strict=True):
            combine(a, b)  # symmetric, so both partners get the same bits
        node.vector_bytes += 5 * vector.nbytes
    return vector


def combine(a: "Tensor", b: "Tensor") -> None:
    """Replace the first of two vectors by their Adasum. A vector of zeros leaves the other unchanged."""
    exact_a, exact_b = to_float64(a), to_float64(b)
    dot, least = exact_a.dot(exact_b), 1e-300  # the smallest norm, so that 0/0 is 0
    share_a = 1 - dot / (2 * exact_a.dot(exact_a)).clamp(min=least)
    share_b = 1 - dot / (2 * exact_b.dot(exact_b)).clamp(min=least)
    a.mul_(share_a.to(a)).add_(b * share_b.to(b))
