"""The matrix products, convolutions and attention that your own code computes, for the simulated clock."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class Products:
    """A number of kernels that multiply, and their operations."""

    kernels: int = 0
    flops: int = 0

    def add(self, flops: int) -> None:
        self.kernels += 1
        self.flops += flops


@dataclass(slots=True)
class StepProducts:
    """The products of one step: those in its backward passes, and all others."""

    forward: Products = field(default_factory=Products)
    backward: Products = field(default_factory=Products)
