"""The training options that a built-in model brings as its defaults. Looking them up does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import ceil

from manyhands.optim.optimizers import SGD, Muon, Optimizer
from manyhands.optim.schedule import Linear, Schedule
from manyhands.tasks.names import parse_name
from manyhands.tasks.plugins import zoo
from manyhands.utils.errors import UserError


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Defaults for the options of a run that have the same names."""

    epochs: int
    total_batch: int
    """samples of all workers in a step"""
    least_batch: int
    """of a worker, for its batch statistics"""
    optimizer: Optimizer
    rates: Mapping[str, float] = field(hash=False)
    """learning rates, by the name of the optimizer"""
    schedule: Schedule
    label_smoothing: float
    augment: bool
    shift: int
    """pixels by which the augmentation moves an image at most; it mirrors the border"""
    evaluate_early: bool

    def batch_size(self, workers: int) -> int:
        """Each worker's part of the total batch."""
        return max(self.least_batch, ceil(self.total_batch / workers))

    def lr_for(self, optimizer: Optimizer) -> float:
        """The default rate with an optimizer. Momentum lengthens the steps of SGD, so the rate falls by as much."""
        if optimizer.name not in self.rates:
            return optimizer.default_lr
        momentum = optimizer.momentum if isinstance(optimizer, SGD) else 0.0
        return float(f"{self.rates[optimizer.name] * (1 - momentum):.3g}")


RECIPES = {
    "quicknet": Recipe(  # after Jordan's airbench with Muon, https://github.com/KellerJordan/cifar10-airbench
        epochs=4,
        total_batch=200,
        least_batch=25,
        optimizer=Muon(momentum=0.7, weight_decay=0.2, beta2=0.99),
        rates={"muon": 0.012, "adamw": 0.01, "sgd": 0.5},
        schedule=Linear(),
        label_smoothing=0.1,
        augment=True,
        shift=1,
        evaluate_early=False,
    )
}
"""by model"""


def recipe_of(name: str) -> Recipe | None:
    """The defaults that the model of a task brings; None if it has none, or if the name is wrong."""
    if not any(f"/{model}" in str(name) for model in RECIPES):
        return None
    try:
        dataset, model, _ = parse_name(name)
    except UserError:
        return None
    recipe = RECIPES.get(model)
    if recipe and dataset not in zoo().image_datasets:  # only built-in datasets say whether a flip keeps the class
        return replace(recipe, augment=False)
    return recipe
