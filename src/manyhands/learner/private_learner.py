"""A learner whose gradients are those of DP-SGD (Abadi et al. 2016, https://arxiv.org/abs/1607.00133).

The model and the loss see one record at a time. So no record can change the gradient of another, which clipping would
not bound. The hooks of Opacus cannot ensure that, for example with class weights.
"""

import secrets
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.state import names_of_tensors
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples
from manyhands.updates import secret_noise
from manyhands.utils import seeds
from manyhands.utils.pytorch.tensors import exact_norm

AT_ONCE = 2**24
"""the most numbers in the gradients of the records that are computed together"""


@dataclass(frozen=True)
class SeededChance:
    """The random numbers of one step in an experiment, which must be repeatable."""

    seed: int
    rank: int
    number: int
    """of the step's batch, from which dropout and augmentation follow"""

    def uniform(self, size: int) -> np.ndarray:
        return seeds.stream(self.seed, self.rank, "records", self.number).random(size)

    def with_noise(self, vector: Tensor, deviation: float) -> Tensor:
        return vector + seeds.normal(vector, self.seed, self.rank, "record noise", self.number, std=deviation)


class SecretChance:
    """For real data. Known masks of dropout would not do either: one more record would shift those of the others."""

    def __init__(self) -> None:
        self.number = secrets.randbits(62)

    uniform = staticmethod(secret_noise.uniform)
    with_noise = staticmethod(secret_noise.with_noise)


class Mechanism(NamedTuple):
    """How a worker takes its steps; see `NoisySteps`."""

    records: np.ndarray
    """the positions of its samples in the training set"""
    rate: float
    clip: float
    noise: float
    secret: bool
    size: int = 0
    """the number of records as others know it, which scales the gradient; 0: the true one"""


class PrivateLearner(Learner):
    """A batch only stands for a step: the learner draws the records itself, and nobody learns how many they are."""

    mechanism_of: Callable[[int], Mechanism]
    """that of a rank; set by whoever makes the learner"""

    def _prepare(self) -> None:
        self.steps = 0
        """how many gradients it has given out"""
        plain = self.traits.direct and self.traits.per_sample
        self._vectorises = plain and isinstance(self.task.train, Samples) and not self._dropouts

    def backward(self, batch: Batch, rank: int) -> Tensor:
        """The loss has no noise. It is the sum over the records that were drawn, divided by their expected number."""
        records, rate, clip, noise, secret, stated = self.mechanism_of(rank)
        chance: SecretChance | SeededChance = SecretChance() if secret else SeededChance(self.seed, rank, batch.number)
        drawn = records[chance.uniform(len(records)) < rate]
        gradient, loss = self.state.gradient, torch.zeros((), dtype=torch.float32, device=self.device)
        total = torch.zeros_like(gradient)
        size = max(1, min(AT_ONCE // self.parameters, 2 * (self.loader.micro_batch or len(records))))
        for start in range(0, len(drawn), size):
            part = replace(batch, indices=drawn[start : start + size], number=chance.number, part=start, upcoming=())
            # A failure must not show that a certain record was drawn.
            gradients, losses = (each.nan_to_num(0.0, 0.0, 0.0) for each in self._of_records(part, rank))
            total += clipped_sum(gradients, clip)
            loss += losses.sum()
        expected = rate * (stated or len(records))
        gradient.copy_(chance.with_noise(total, noise * clip) / (1 if self.traits.sums else expected))
        self.steps += 1
        return (loss / expected).nan_to_num()

    def _of_records(self, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        """The gradient [b, T] and the loss [b] of each record."""
        if self._vectorises:
            try:
                return self._together(batch, rank)
            except RuntimeError:  # vmap lacks a rule for a layer; any other fault comes again below
                self._vectorises = False
        alone = [replace(one, part=batch.part + one.part) for one in batch.split(len(batch))]
        gradients, losses = zip(*(self._alone(one, rank) for one in alone), strict=True)
        return torch.stack(gradients), torch.stack(losses)

    def _together(self, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        def loss_of(parameters: dict[str, Tensor], record: tuple[Tensor, ...]) -> Any:
            data = tuple([tensor.unsqueeze(0) for tensor in record])
            return torch.func.functional_call(self.stepping, parameters, (data, False))[0]

        names = names_of_tensors(self.stepping)
        trained = {names[one]: one.detach().clone() for one in self.state.parameters}
        of_each = torch.func.vmap(torch.func.grad_and_value(loss_of), in_dims=(None, 0), randomness="different")
        data = tuple(self.loader.inputs(batch, rank))
        with self._seeded(batch, rank), self.precision.autocast(self.device), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "There is a performance drop")
            gradients, losses = of_each(trained, data)
        return torch.cat([one.reshape(len(batch), -1) for one in gradients.values()], 1), losses

    def _alone(self, record: Batch, rank: int) -> tuple[Tensor, Tensor]:
        weights, gradient = self.state.weights, self.state.gradient.zero_()
        assert weights is not None
        before = weights.clone()
        loss = self.autograd(record, rank)
        weights.copy_(before)  # a layer may change them where the record has used them, as max_norm does
        return gradient * (1.0 if record.weight is None else record.weight), loss  # a mean over one cancels it


def clipped_sum(gradients: Tensor, clip: float) -> Tensor:
    """The sum [T] of gradients [b, T], each scaled down to a norm of at most ``clip``."""
    factors = (clip / (exact_norm(gradients) + 1e-6)).clamp(max=1.0)  # as in Opacus, whose norm is float32
    return factors.to(gradients) @ gradients
