"""Warns before a run if theory says that the training will diverge.

The limits are those of a quadratic loss. A warning names the limit as the largest safe value, but it comes only where
runs really fail: `benchmarks/stability.py` counts how often it is right.
"""

from typing import TYPE_CHECKING

import numpy as np

from manyhands.optim.optimizers import SGD, largest_step
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy

if TYPE_CHECKING:
    from torch import Tensor

    from manyhands.learner.learner import Learner
    from manyhands.trainer.runtime import Runtime

MARGIN = 2.0
"""how many times its limit an option may be without a warning"""
LR_MARGIN = 3.0
"""the same for the learning rate: if it is too large for the initial weights, networks first move to a place where the
loss is less curved, and learn there (Lewkowycz et al. 2020, https://arxiv.org/abs/2003.02218)"""
SAMPLES = 128
"""training samples from which the curvature is estimated"""
STEPS = 5
"""of the power iteration; each computes one gradient"""
NEAR, FAR = 0.003, 3.0
"""distances from the initial weights, in multiples of their norm"""


def curvature(learner: "Learner") -> float:
    """λ, the largest second derivative of the loss at the initial weights; takes seven gradients.

    A power iteration finds its direction from differences of gradients. Where the loss is less curved far away, the
    weights oscillate without leaving that region. So if the mean curvature on a long way in this direction is smaller,
    it is returned instead. This is so for linear models, whose gradients cannot grow.
    """
    from manyhands.tasks.sampler import Batch  # with torch

    samples, parameters, start = len(learner.task.train), learner.parameters, learner.initial_weights
    batch = Batch(np.linspace(0, samples - 1, min(SAMPLES, samples)).astype(np.int64), number=0)
    norm = float(start[:parameters].norm()) or 1.0  # weights may start at zero

    def gradient(distance: float, direction: "Tensor") -> "Tensor":
        weights = start.clone()
        weights[:parameters] += distance * norm / direction.norm() * direction
        return learner.gradient(weights, batch, rank=0)[0]

    initial = learner.gradient(start.clone(), batch, rank=0)[0]
    change = initial
    for _ in range(STEPS):
        if not change.any():  # the loss is flat or straight here
            return 0.0
        direction = change
        change = gradient(NEAR, direction) - initial
    near, far = change.norm() / NEAR, (gradient(FAR, direction) - initial).norm() / FAR
    return min(float(near), float(far)) / norm


def warnings(runtime: "Runtime") -> list[str]:
    """A line for each option that will probably make the training diverge, with its largest safe value.

    The curvature is estimated only where it is needed: for SGD without clipping, if gradients are old, or if the
    learning rate is scaled up without a warm-up. The lines of `equivalence_checks.warnings` follow.
    """
    from manyhands.trainer.checks import equivalence_checks  # with torch
    from manyhands.utils.pytorch import paging

    experiment = runtime.experiment
    specification, plan = experiment.specification, experiment.plan
    strategy, optimizer, workers = specification.strategy, specification.chosen_optimizer, specification.size
    found = [
        _warning(f"--strategy.{option.replace('_', '-')}", getattr(strategy, option), limit)
        for option, limit in traits_of(strategy).limits(workers, experiment.layout.shapes).items()
        if getattr(strategy, option) > MARGIN * limit
    ]
    lr, delay = specification.chosen_lr, traits_of(strategy).delay(workers)
    rate = plan.lr if delay else plan.lr_at(0)
    is_clipped = optimizer.clip_norm or record_privacy(specification)
    is_plain = not (is_clipped or experiment.has_own_update)
    has_room = not (experiment.architecture.pages and 4 * experiment.layout.parameters > paging.ROOM)
    if isinstance(optimizer, SGD) and is_plain and has_room and (delay or rate > lr) and experiment.task.has_data:
        times = rate * curvature(runtime.make_learner()) / largest_step(delay, optimizer.momentum)  # of the limit
        if times > LR_MARGIN:
            old = f" for gradients that are {delay:g} updates old" if delay else ""
            scaled = f" with --lr-scaling {specification.lr_scaling}" if rate > lr else ""
            found.append(_warning("--lr", lr, lr / times, old + scaled))
    return found + equivalence_checks.warnings(runtime)


def _warning(flag: str, value: float, limit: float, reason: str = "") -> str:
    return f"the training will probably diverge: {flag} {value:g} is too large{reason}; use at most {limit:.2g}"
