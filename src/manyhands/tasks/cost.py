"""The computing cost of a model: its operations, its work for a GPU, and when its gradients are ready."""

from dataclasses import dataclass, field, replace

WEIGHT_TRAFFIC = 8 / 3
"""how often a weight is read or written, for a third of a step: each pass reads it, its gradient is written, and then
added to a sum in float32"""


@dataclass(frozen=True, kw_only=True, slots=True)
class ForwardWork:
    """What the forward pass of some layers asks of a GPU: for each sample, but weights and calls for a batch."""

    products: float = 0.0
    """floating-point operations in products of matrices and convolutions; a multiply-add counts as two"""
    attention: float = 0.0
    """the same in fused attention, which skips what a causal mask hides"""
    activations: float = 0.0
    """numbers that are read or written"""
    weights: float = 0.0
    """trained numbers that are read"""
    frozen_weights: float = 0.0
    """the same of those that are not trained"""
    calls: float = 0.0
    """functions that start kernels"""
    frozen: float = 0.0
    """of the products, those whose backward pass computes no gradient of a weight, and so takes half as long"""
    depthwise: float = 0.0
    """of the products, those of convolutions with one channel in each group, which form no product of matrices"""
    small_filters: float = 0.0
    """of the products, those of dense 3×3 convolutions with stride 1, for which Winograd's method needs fewer"""
    operands: float = 0.0
    """of the activations, those of products and attention"""
    images: float = 0.0
    """of the operands, those of convolutions"""

    def __add__(self, other: "ForwardWork") -> "ForwardWork":
        return ForwardWork(**{name: getattr(self, name) + getattr(other, name) for name in self.__slots__})

    def __sub__(self, other: "ForwardWork") -> "ForwardWork":
        return ForwardWork(**{name: getattr(self, name) - getattr(other, name) for name in self.__slots__})

    def per_sample(self, samples: int) -> "ForwardWork":
        """From the counts of a batch of so many samples."""
        growing = (name for name in self.__slots__ if name not in ("weights", "frozen_weights", "calls"))
        return replace(self, **{name: getattr(self, name) / samples for name in growing})

    def traffic(self, samples: int) -> float:
        """The numbers that are read or written for a batch."""
        return samples * self.activations + WEIGHT_TRAFFIC * self.weights + self.frozen_weights


def loss_work(outputs: float) -> ForwardWork:
    """The work of a float32 cross-entropy on this many outputs of 16 bits: it converts them, then normalises."""
    return ForwardWork(activations=7 * outputs, calls=3)


@dataclass(frozen=True)
class Cost:
    forward_flops: int
    """floating-point operations of the forward pass for one sample; a multiply-add counts as two"""
    ready: tuple[tuple[int, float], ...]
    """for each parameter tensor in backward order: its size, and the share of the backward pass done by then"""
    backward: float = 1.0
    """share of the operations of the forward pass that are in layers with a backward pass"""
    work: ForwardWork = field(default_factory=ForwardWork, compare=False)
    """of the forward pass and the loss, for the time on a GPU"""


def buckets(
    ready: tuple[tuple[int, float], ...], first: int = 2**20, size: int = 25 * 2**20
) -> list[tuple[int, float]]:
    """Pack gradients into buckets in the order in which they are ready: (bytes, share of the backward pass done).

    A bucket is complete when it reaches its size: ``first`` bytes for the first one and ``size`` for the others. The
    defaults are those of DistributedDataParallel (Li et al. 2020, https://arxiv.org/abs/2006.15704).
    """
    packed: list[tuple[int, float]] = []
    held, share = 0, 0.0
    for numbers, share in ready:
        held += 4 * numbers
        if held >= (size if packed else first):
            packed.append((held, share))
            held = 0
    if held:
        packed.append((held, share))
    return packed
