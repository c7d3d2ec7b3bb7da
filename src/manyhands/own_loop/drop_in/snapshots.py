"""Finds out whether the ranks of a DDP script have resumed from different snapshots.

Different weights alone are no sign of that, because each rank may initialise its model with a seed of its own.
"""

from contextlib import ExitStack
from math import sqrt, tanh

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.own_loop.first_weights import take_first_weights
from manyhands.own_loop.watchers.probes import watch_loading
from manyhands.own_loop.worker import Worker
from manyhands.utils.system.tensors import trainable

SAMPLED = 256
"""numbers of the largest parameter"""
CHANCE = 5
"""standard deviations by which independent weights may be correlated"""
PATIENCE = 30.0
"""seconds for which a rank waits for the others before its first pass. DDP lets it make that pass alone"""


class SnapshotCheck:
    """Make it before the ranks get the weights of rank 0."""

    def __init__(self, model: nn.Module) -> None:
        largest = max(trainable(model), key=Tensor.numel).detach().flatten()
        self._sample = largest[:: max(1, len(largest) // SAMPLED)][:SAMPLED].to("cpu", torch.float32, copy=True)
        self.has_resumed = False
        self._has_loaded = False
        """whether the script has called ``load_state_dict`` after it has made DDP"""
        self._checksums = 0, 0
        """those of the weights at the first pass, before any come from rank 0"""
        self._watching = ExitStack()

    def watch(self, worker: Worker) -> None:
        """Notice if the script loads weights before its first pass."""
        self._topic = f"first pass after {worker.job.gatherings}"  # a script may have several models
        watch_loading(worker.weights, self._note_loading, worker.hooks.enter_context(self._watching))

    def _note_loading(self) -> None:
        self._has_loaded = True

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Look at an optimizer that has not stepped in this run."""
        states = [state for state in optimizer.state.values() if isinstance(state, dict) and state]
        self.has_resumed |= bool(states) and bool(states[0].get("step", True))

    def share_loaded(self, worker: Worker) -> None:
        """Before the first pass, give all ranks the weights that rank 0 has loaded since it has made DDP.

        Other differences stay, because the script may undo them after the pass, as with weight noise.
        """
        self._watching.close()
        self._checksums = worker.weights.checksums()
        is_idle = worker.job.place.rank == 0 and not self._has_loaded
        told = worker.job.gather_within(0 if is_idle else PATIENCE, self._topic, str(self._has_loaded))
        if told and told[0] == "True":
            with worker.overheads.counting("start"):
                take_first_weights(worker.job, worker.weights.ranks, worker.weights.tensors())

    def warn_if_different(self, worker: Worker) -> None:
        """All ranks must call this together, after their first backward pass."""
        own = self._sample, self.has_resumed, self._has_loaded, self._checksums
        told = worker.job.gather("its first step", own, may_take_long=True)
        samples, have_resumed, have_loaded, checksums = zip(*told, strict=True)
        others = [sample for sample in samples if not sample.equal(samples[0])]
        differed_at_first = any(any(have_resumed) or _are_related(samples[0], other) for other in others)
        differed_later = any(have_loaded) and len(set(checksums)) > 1
        if (differed_at_first or differed_later) and worker.job.place.local_rank == 0:
            worker.warn(
                "the ranks have loaded different snapshots, so they may end with different weights, or after different "
                "steps: stop the job, copy the snapshot of rank 0 to all hosts, and start again"
            )


def _are_related(first: Tensor, second: Tensor) -> bool:
    """Whether two samples are too much alike for random weights. Fisher's transformation gives the limit."""
    if len(first) <= 3:
        return False
    correlation = float(torch.corrcoef(torch.stack([first, second]))[0, 1])
    return correlation > tanh(CHANCE / sqrt(len(first) - 3))
