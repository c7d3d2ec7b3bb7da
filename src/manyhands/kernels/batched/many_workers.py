"""Gradients of several workers in one call on a processor, where PyTorch spends most of a small step on its calls.

The workers' weights are the rows of a matrix for `torch.func.vmap`. The last bits of a gradient can depend on its row,
so only the simulated time may decide who is computed with whom, and never the cores or the memory of the machine.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import zip_longest
from math import isfinite
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from manyhands.kernels.gate import Request
from manyhands.kernels.pure_step import SUPPORTED, PureStep, Results
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.optim.optimizers import Optimizer

MOST_WORKERS = 8
"""in one call; more are hardly faster, and each has its own activations"""


def plain_attention() -> AbstractContextManager[None]:
    """The context that `ManyWorkers` needs, because vmap does not know fused attention. It holds for all threads."""
    context: AbstractContextManager[None] = sdpa_kernel(SDPBackend.MATH)
    return context


class ManyWorkers:
    """Computes gradients together with the model of a learner, which computes short batches itself."""

    supports: ClassVar = SUPPORTED

    def __init__(self, learner: Learner) -> None:
        self._learner, self.step = learner, PureStep(learner)

    def _compute(self, given: Sequence[tuple[Tensor, Sequence[Tensor]]]) -> list[Results]:
        """For the weights of each worker, and the tensors of its batch."""
        weights, batches = zip(*given, strict=True)
        data = [torch.stack(tensors) for tensors in zip(*batches, strict=True)]
        compute = torch.vmap(self.step, in_dims=(0, None, 0))
        gradients, losses, statistics = compute(torch.stack(weights), self.step.constants, data)
        return [(gradients[row].clone(), losses[row], statistics[row]) for row in range(len(given))]

    def gradients(self, requests: Sequence[Request]) -> list[tuple[Tensor, Tensor]]:
        """The gradient and the loss for each request. Updates the batch statistics in its weights."""
        learner, found = self._learner, dict[int, tuple[Tensor, Tensor]]()
        full: dict[int, tuple[Tensor, Sequence[Tensor]]] = {}
        for place, (weights, batch, rank) in enumerate(requests):
            suits = len(requests) > 1 and len(batch) == self.step.samples
            if suits and self.step.takes(data := learner.loader.inputs(batch, rank)):
                full[place] = weights, data
            else:
                found[place] = learner.gradient(weights, batch, rank)
        with self.step.naming_faults(requests):
            results = self._compute(list(full.values())) if full else []
        for place, (gradient, loss, statistics) in zip(full, results, strict=True):
            weights, batch, rank = requests[place]
            if learner.traits.weighs and loss.isnan():  # perhaps a mean over nothing
                found[place] = learner.gradient(weights, batch, rank)
                continue
            self.step.check_numbers(loss, batch, rank)
            weights[learner.parameters :] = statistics
            found[place] = gradient, loss
        return [found[place] for place in range(len(requests))]

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """Take the local steps of clients side by side; returns the losses of each, up to one that is not finite."""
        steps = [self._learner.stepper(one.weights, optimizer, one.lr, mask, one.objective) for one in clients]
        losses: list[list[float]] = [[] for _ in clients]
        for batches in zip_longest(*(client.batches for client in clients)):
            active = [place for place, batch in enumerate(batches) if batch and all(map(isfinite, losses[place][-1:]))]
            found = self.gradients([(clients[place].weights, batches[place], clients[place].rank) for place in active])
            for place, (gradient, loss) in zip(active, found, strict=True):
                losses[place].append(float(loss))
                if isfinite(losses[place][-1]):
                    steps[place](gradient, batches[place])
        return losses
