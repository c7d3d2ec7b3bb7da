"""Gives all ranks of a DDP script the weights that rank 0 loads after it has wrapped its model."""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import chain

from torch import Tensor, nn

from manyhands.scripts.distribute.start.first_weights import take_first_weights
from manyhands.scripts.distribute.steps.weights import crc_of
from manyhands.scripts.distribute.watchers.probes import watch_loading
from manyhands.scripts.distribute.worker import Worker

PATIENCE = 30.0
"""seconds for which a rank waits for the others before its first pass. DDP lets it make that pass alone"""


class LoadedWeights:
    """Notices if the script loads weights before its first pass."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._topic = f"first pass after {worker.job.gatherings}"  # a script may have several models
        self._has_loaded = False
        self._expected = {parameter: crc_of(parameter) for parameter in worker.weights.parameters}
        """the checksum of each parameter, as wrapping or loading has left it"""
        self._watching = worker.hooks.enter_context(ExitStack())
        watch_loading(worker.weights, self._note_loading, self._watching)

    def _note_loading(self, layer: nn.Module, state: Mapping[str, object], prefix: str, *_: object) -> None:
        self._has_loaded = True
        for name, parameter in layer.named_parameters(recurse=False):
            if isinstance(loaded := state.get(prefix + name), Tensor):
                self._expected[parameter] = crc_of(loaded.to(parameter.dtype))

    def share(self) -> None:
        """Before the first pass, give all ranks the weights that rank 0 has loaded since it has made DDP.

        A parameter stays if any rank has changed it in another way, which it may undo after the pass, as with noise.
        """
        self._watching.close()
        worker, expected = self._worker, self._expected
        disturbed = [number for number, parameter in enumerate(expected) if crc_of(parameter) != expected[parameter]]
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
