"""The one gate for fast paths: a run uses one only if `admit` accepts it.

A path declares which features of a task it supports. It must also give the gradients of eager PyTorch, tensor by
tensor. Neither check is enough alone: a hook may change one weight in a thousand, and no list of features is complete.
"""

from collections.abc import Iterable, Sequence
from typing import ClassVar, Protocol

import numpy as np
import torch
from torch import Tensor

from manyhands.learner.fallback import Unsupported, failure, trying
from manyhands.learner.learner import Learner
from manyhands.learner.state import names_of_tensors
from manyhands.tasks.profile import Feature, Traits
from manyhands.tasks.sampler import Batch
from manyhands.utils.pytorch.tensors import statistics_buffers

Request = tuple[Tensor, Batch, int]
"""for a gradient: the weights, float32 [P], the batch, and the rank of the worker"""

TOLERANCE = {"fp32": 0.02, "tf32": 0.02, "bf16": 0.25}
"""by precision: the relative difference in a tensor that needs no explanation: rounding can switch a ReLU"""
ROUNDING = {"fp32": 2**-20, "tf32": 2**-10, "bf16": 2**-7}
"""by precision: a relative change of the weights that has about the effect of all rounding"""


class FastPath(Protocol):
    """Another way to compute the gradients of a learner."""

    supports: ClassVar[frozenset[Feature]]

    def gradients(self, requests: Sequence[Request]) -> list[tuple[Tensor, Tensor]]:
        """The gradient and the loss for each request. Updates the batch statistics in its weights."""


def check_features(path: type[FastPath], traits: Traits | None) -> None:
    """Raise Unsupported if a task has a feature that a path lacks. Unlike `admit`, it needs no time and no model."""
    lacking = traits.features - path.supports if traits else frozenset()
    for feature in Feature:
        if feature in lacking:
            raise Unsupported(feature.value)


def admit(path: FastPath, learner: Learner, requests: Sequence[Request], checked: Iterable[int] | None = None) -> None:
    """Raise Unsupported unless a path supports the learner's task, and computes these requests as eager PyTorch does.

    ``checked``: the indices of those that are compared; by default all. No request is changed.
    """
    check_features(type(path), learner.traits)
    changed = [(weights.clone(), batch, rank) for weights, batch, rank in requests]
    with trying():
        found = path.gradients(changed)
        statistics = [weights[learner.parameters :].clone() for weights, _, _ in changed]
        changed.clear()  # a large model should have few copies
        for index in range(len(requests)) if checked is None else checked:
            change = statistics[index] - requests[index][0][learner.parameters :]
            _compare(learner, requests[index], _named(learner, change, *found[index]))


def probe(learner: Learner, samples: int, number: int = 0) -> Request:
    """Weights and a batch to try a path with. They differ for each number, and no weight is zero."""
    generator = torch.Generator().manual_seed(number)
    noise = torch.randn(learner.parameters, generator=generator, dtype=torch.float32, device="cpu")
    weights = learner.initial_weights.clone()
    weights[: learner.parameters] += noise.to(weights.device).mul_(0.01)
    return weights, Batch(np.arange(samples) + number, number, is_trial=True), 0


def _compare(learner: Learner, request: Request, found: dict[str, Tensor]) -> None:
    """The gradient of a deep network can be chaotic. So a difference may also be as large as rounding makes it."""
    right, rounded = _eager(learner, request, 1.0), None
    least = ROUNDING["fp32"] * float(request[0].norm() + torch.stack([one.norm() for one in right.values()]).norm())
    for name, tensor in right.items():
        excess = (found[name] - tensor).norm() - TOLERANCE[learner.precision.name] * tensor.norm() - least
        if excess <= 0 or not tensor.norm().isfinite():
            continue
        rounded = rounded or _eager(learner, request, 1 + ROUNDING[learner.precision.name])
        if not excess <= 3 * (rounded[name] - tensor).norm():
            raise failure(f"{name} would not be that of eager PyTorch")


def _eager(learner: Learner, request: Request, factor: float) -> dict[str, Tensor]:
    """The results of PyTorch's own backward pass, at a multiple of the weights."""
    weights, batch, rank = request
    learner.bind(scaled := weights * factor)
    before = scaled[learner.parameters :].clone()
    learner.collect(gradient := scaled.new_zeros(learner.parameters))
    learner.eager = True
    try:
        loss = learner.autograd(batch, rank)
        return _named(learner, scaled[learner.parameters :] - before, gradient, loss)
    finally:
        learner.eager = False


def _named(learner: Learner, changes: Tensor, gradient: Tensor, loss: Tensor) -> dict[str, Tensor]:
    """The results of a step that has made these changes to the statistics, by what a message calls them."""
    module = learner.module
    names = names_of_tensors(module)
    found = {"the loss": loss.detach().float().cpu()}
    for what, tensors, vector in (
        ("gradient", learner.state.parameters, gradient),
        ("change", statistics_buffers(module), changes),
    ):
        parts = vector.detach().cpu().split_with_sizes([tensor.numel() for tensor in tensors])
        found |= {f"the {what} of '{names[tensor]}'": part for tensor, part in zip(tensors, parts, strict=True)}
    return found
