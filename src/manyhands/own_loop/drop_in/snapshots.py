"""Finds out whether the ranks of a DDP script have resumed from different snapshots.

Different weights alone are no sign of that, because each rank may initialise its model with a seed of its own.
"""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import chain
from math import sqrt, tanh

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands.own_loop.first_weights import take_first_weights
from manyhands.own_loop.steps.weights import crc_of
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
        self._expected: dict[Tensor, int] = {}
        """the checksum of each parameter, as wrapping or loading has left it"""
        self._undisturbed: dict[int, int] = {}
        """the checksums of those that are still like this at the first pass, by their number"""
        self._watching = ExitStack()

    def watch(self, worker: Worker) -> None:
        """Notice if the script loads weights before its first pass."""
        self._topic = f"first pass after {worker.job.gatherings}"  # a script may have several models
        self._expected = {parameter: crc_of(parameter) for parameter in worker.weights.parameters}
        watch_loading(worker.weights, self._note_loading, worker.hooks.enter_context(self._watching))

    def _note_loading(self, layer: nn.Module, state: Mapping[str, object], prefix: str, *_: object) -> None:
        self._has_loaded = True
        for name, parameter in layer.named_parameters(recurse=False):
            if isinstance(loaded := state.get(prefix + name), Tensor):
                self._expected[parameter] = crc_of(loaded.to(parameter.dtype))

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Look at an optimizer that has not stepped in this run."""
        states = [state for state in optimizer.state.values() if isinstance(state, dict) and state]
        self.has_resumed |= bool(states) and bool(states[0].get("step", True))

    def share_loaded(self, worker: Worker) -> None:
        """Before the first pass, give all ranks the weights that rank 0 has loaded since it has made DDP.

        A parameter stays if any rank has changed it in another way, which it may undo after the pass, as with noise.
        """
        self._watching.close()
        for number, parameter in enumerate(worker.weights.parameters):
            if crc_of(parameter) == self._expected[parameter]:
                self._undisturbed[number] = self._expected[parameter]
        disturbed = [number for number in range(len(worker.weights.parameters)) if number not in self._undisturbed]
        is_idle = worker.job.place.rank == 0 and not self._has_loaded
        own = json.dumps([self._has_loaded, disturbed])
        if not (told := worker.job.gather_within(0 if is_idle else PATIENCE, self._topic, own)):
            return
        have_loaded, disturbed_by_rank = zip(*map(json.loads, told), strict=True)
        if have_loaded[0]:
            staying = set(chain(*disturbed_by_rank))
            shared = [tensor for number, tensor in enumerate(worker.weights.tensors()) if number not in staying]
            with worker.overheads.counting("start"):
                take_first_weights(worker.job, worker.weights.ranks, shared)

    def warn_if_different(self, worker: Worker) -> None:
        """All ranks must call this together, after their first backward pass."""
        own = self._sample, self.has_resumed, self._undisturbed
        told = worker.job.gather("its first step", own, may_take_long=True)
        samples, have_resumed, undisturbed = zip(*told, strict=True)
        others = [sample for sample in samples if not sample.equal(samples[0])]
        differed_at_first = any(any(have_resumed) or _are_related(samples[0], other) for other in others)
        compared = set(self._undisturbed).intersection(*undisturbed)
        differed_later = any(len({checksums[number] for checksums in undisturbed}) > 1 for number in compared)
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
