"""How much a worker, a batch or a tensor counts in a mean."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import fsum

import torch
from torch import Tensor

from manyhands.nodes.storage import Storage
from manyhands.tasks.sampler import Batch
from manyhands.utils.pytorch.spill import release_pages


@dataclass(eq=False, kw_only=True)
class Weighting:
    """The weights in a node's means."""

    storage: Storage
    factor: float = 1.0
    """how much this worker counts in the means of all workers; the average worker has 1"""
    global_mean: bool = False
    """whether gradients count by the weights of their losses: with ``--loss-mean global``, or if these are sums"""
    sums: bool = False
    """whether the loss is a sum over a batch, so that the gradient of all batches is the sum of theirs"""

    @property
    def is_uneven(self) -> bool:
        """Whether samples count differently in the loss, as with padding or class weights."""
        return self.storage.meter.weigh_batch is not None

    def average(self, tensors: Sequence[Tensor], weights: Sequence[float] | None = None) -> Tensor:
        """Return the mean of ``tensors`` with these ``weights``, summed in the order given."""
        if len(tensors) == 1:
            return tensors[0]
        shares = [1.0] * len(tensors) if weights is None else list(map(float, weights))
        total = fsum(shares)
        mean = torch.mul(tensors[0], shares[0] / total)
        for tensor, share in zip(tensors[1:], shares[1:], strict=True):
            mean.add_(tensor, alpha=share / total)
            release_pages()
        self.storage.meter.vector_bytes += 3 * len(tensors) * mean.nbytes
        return mean

    def loss_weight(self, batch: Batch) -> Tensor:
        """Return what the loss of a computed ``batch`` is a mean over, such as its tokens, float32 [1]."""
        self.storage.meter.note_use("loss_mean")
        weight = len(batch) if batch.weight is None else batch.weight
        return self.storage.initial_weights.new_full((1,), weight * batch.factor)

    def by_weight(self, gradients: Sequence[Tensor], weights: Sequence[Tensor]) -> list[Tensor]:
        """Scale all workers' ``gradients`` by the ``weights`` of their losses, for a mean over all samples."""
        mean = self.average(weights)
        return [gradient * self.relative(weight, mean) for gradient, weight in zip(gradients, weights, strict=True)]

    @staticmethod
    def relative(value: Tensor, weight: Tensor) -> Tensor:
        """Divide a ``value`` by the mean ``weight`` of the losses. If nothing counts, the result is 0."""
        return value / weight.clamp(min=1e-30)
