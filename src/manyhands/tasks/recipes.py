"""The training options that a built-in model brings as its defaults. Looking them up does not import torch."""

from dataclasses import dataclass
from math import ceil, sqrt

from manyhands.optim.optimizers import Muon, Optimizer
from manyhands.optim.schedule import Linear, Schedule


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Defaults for the options of a run that have the same names."""

    epochs: int
    total_batch: int
    """samples of all workers in a step"""
    least_batch: int
    """of a worker, for its batch statistics"""
    optimizer: Optimizer
    lr: float
    """for that optimizer and the total batch"""
    schedule: Schedule
    label_smoothing: float
    augment: bool
    shift: int
    """pixels by which the augmentation moves an image at most; it mirrors the border"""
    evaluate_early: bool

    def batch_size(self, workers: int) -> int:
        """Each worker's part of the total batch."""
        return max(self.least_batch, ceil(self.total_batch / workers))

    def lr_for(self, samples: int) -> float:
        """The rate for steps with so many samples. Below the total batch, it falls with their square root."""
        return float(f"{self.lr * sqrt(min(1.0, samples / self.total_batch)):.2g}")


RECIPES = {
    "quicknet": Recipe(  # after Jordan's airbench with Muon, https://github.com/KellerJordan/cifar10-airbench
        epochs=4,
        total_batch=200,
        least_batch=25,
        optimizer=Muon(momentum=0.7, weight_decay=0.2, beta2=0.99),
        lr=0.012,
        schedule=Linear(),
        label_smoothing=0.1,
        augment=True,
        shift=1,
        evaluate_early=False,
    )
}
"""by model"""
