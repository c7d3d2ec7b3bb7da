"""What a forward pass asks of a GPU: products of matrices, attention, traffic to its memory, and calls from Python."""

from dataclasses import dataclass

WEIGHT_TRAFFIC = 8 / 3
"""how often a weight is read or written, for a third of a step: each pass reads it, its gradient is written, and then
added to a sum in float32"""


@dataclass(frozen=True, kw_only=True, slots=True)
class ForwardWork:
    """The forward pass of some layers. The first three are for each sample, the others for each batch."""

    products: float = 0.0
    """floating-point operations in products of matrices and convolutions; a multiply-add counts as two"""
    attention: float = 0.0
    """the same in fused attention, which skips what a causal mask hides"""
    activations: float = 0.0
    """numbers that are read or written"""
    weights: float = 0.0
    """numbers that are read"""
    calls: float = 0.0
    """functions that start kernels"""

    def __add__(self, other: "ForwardWork") -> "ForwardWork":
        return ForwardWork(
            products=self.products + other.products,
            attention=self.attention + other.attention,
            activations=self.activations + other.activations,
            weights=self.weights + other.weights,
            calls=self.calls + other.calls,
        )

    def per_sample(self, samples: int) -> "ForwardWork":
        """From the counts of a batch of so many samples."""
        return ForwardWork(
            products=self.products / samples,
            attention=self.attention / samples,
            activations=self.activations / samples,
            weights=self.weights,
            calls=self.calls,
        )

    def traffic(self, samples: int) -> float:
        """The numbers that are read or written for a batch."""
        return samples * self.activations + WEIGHT_TRAFFIC * self.weights


def loss_work(outputs: float) -> ForwardWork:
    """Of a cross-entropy in float32, for a model with so many outputs of 16 bits: it converts them, then normalises."""
    return ForwardWork(activations=7 * outputs, calls=3)
