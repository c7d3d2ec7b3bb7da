"""Finds out whether the ranks of a DDP script have resumed from different snapshots.

Different weights alone are no sign of that, because each rank may initialise its model with a seed of its own.
"""

from math import sqrt, tanh

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.own_loop.first_weights import take_first_weights
from manyhands.own_loop.steps.weights import SharedWeights
from manyhands.own_loop.worker import Worker
from manyhands.utils.system.tensors import trainable

SAMPLED = 256
"""numbers of the largest parameter"""
CHANCE = 5
"""standard deviations by which independent weights may be correlated"""


class SnapshotCheck:
    """Make it before the ranks get the weights of rank 0."""

    def __init__(self, model: nn.Module) -> None:
        largest = max(trainable(model), key=Tensor.numel).detach().flatten()
        self._sample = largest[:: max(1, len(largest) // SAMPLED)][:SAMPLED].to("cpu", torch.float32, copy=True)
        self.has_resumed = False
        self._checksum = 0

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Look at an optimizer that has not stepped in this run."""
        states = [state for state in optimizer.state.values() if isinstance(state, dict) and state]
        self.has_resumed |= bool(states) and bool(states[0].get("step", True))

    def note_weights(self, weights: SharedWeights) -> None:
        """Look at the weights before the first pass, because a script may also load them after it has made DDP."""
        self._checksum, _ = weights.checksums()

    def compare(self, worker: Worker) -> None:
        """Warn if the snapshots differ, and go on with rank 0's weights. All ranks must call this together."""
        own = self._sample, self.has_resumed, self._checksum
        samples, have_resumed, checksums = zip(
            *worker.job.gather("its first step", own, may_take_long=True), strict=True
        )
        others = [sample for sample in samples if not sample.equal(samples[0])]
        differed_at_first = any(any(have_resumed) or _are_related(samples[0], other) for other in others)
        if differs_now := len(set(checksums)) > 1:
            take_first_weights(worker.job, worker.weights.ranks, worker.weights.tensors())
            worker.step.rebase([slice(0, len(worker.weights.part))])
        if (differed_at_first or differs_now) and worker.job.place.local_rank == 0:
            worker.warn(
                "the ranks have loaded different snapshots. All go on with the weights of rank 0, but they may end "
                "after different steps: stop the job, copy the snapshot of rank 0 to all hosts, and start again"
            )


def _are_related(first: Tensor, second: Tensor) -> bool:
    """Whether two samples are too much alike for random weights. Fisher's transformation gives the limit."""
    if len(first) <= 3:
        return False
    correlation = float(torch.corrcoef(torch.stack([first, second]))[0, 1])
    return correlation > tanh(CHANCE / sqrt(len(first) - 3))
