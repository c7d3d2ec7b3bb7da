"""Compares the weights of ranks that should have the same. It never changes them.

Different weights alone get a warning, because a script may want them. The run stops if there is also a sign of a
mistake: the ranks have begun differently, their optimizers have other settings, or their batches are unequal.

A script may disturb its weights for a pass, as SAM and weight noise do, or send them to the others after an update. So
each rank looks twice between two steps: right after the optimizer's update, and before the next forward pass. Weights
differ only if they do so both times. The ranks compare what they have seen at the end of a step, where all can meet.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands.clusters.processes.means import replicas
from manyhands.clusters.processes.means.digests import sketch
from manyhands.learner.safety_net import is_look, next_look
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.weights import checksum_of_all
from manyhands.scripts.distribute.torch_private import local, tree_leaves
from manyhands.scripts.distribute.watchers.watcher import RunWarnings
from manyhands.utils.pytorch.device import is_recording
from manyhands.utils.terminal.notices import notify

CALL = "the comparison of its weights"
SMALLEST_NORM = 0.01
"""A parameter that passes through zero keeps its earlier rounding errors."""
STEADY = 0.5
"""the share by which a lasting difference may change from one look to the next. Noise changes more"""
SAME_START = "give all hosts the same snapshot, and initialise the model before you wrap it"
UNKNOWN_CAUSE = "Unless you want that, let all ranks load the same snapshot, and change their weights in the same way"


class _Replica(NamedTuple):
    """What a rank tells the others about its model."""

    arithmetic: str
    """a text that is equal at ranks that round alike"""
    sketches: Tensor
    """float32 [parameters, 2, SKETCH]: after the update, and before the next pass"""
    is_updated: Tensor
    """bool [parameters]. The others have been looked at only now, perhaps in the middle of a step"""
    updates: int
    settings: dict[str, str]
    """the settings of its optimizers, by their description"""
    start: int | None
    """a checksum of the weights and the optimizers' states before the first pass"""


class ReplicaGuard:
    """Compares the weights of the ranks at growing intervals, while their strategy should keep them equal."""

    def __init__(self, job: ScriptJob, node: ScriptNode, warn: RunWarnings) -> None:
        self._job, self._node, self._weights, self._warn = job, node, node.shared, warn
        self._parameters = set(self._weights.parameters)
        self._optimizers = WeakKeyDictionary[Optimizer, None]()
        """those that have updated the model, in the order of their first update"""
        self._after_update: dict[Tensor, Tensor] = {}
        """a sketch of each parameter"""
        self._before_pass: dict[Tensor, Tensor] = {}
        self._awaits_pass = False
        self._updates = self._updated_in = self._longest_gap = 0
        """the steps that have had an update, the last of them, and the most steps from one to the next"""
        self._difference = ""
        """the first one that the ranks have found"""
        self.optimizers_at_start: list[Optimizer] | None = []
        """set this before the first pass"""
        self._start: int | None = None
        self._doubt, self._doubted_at = "", 0

    @property
    def _applies(self) -> bool:
        node = self._node
        is_replicated = node.grid.workers > 1 if self._weights.is_sharded else node.grid.world > 1
        should_be_equal = bool(node.capabilities.keeps_replicas_equal)
        return is_replicated and should_be_equal and not is_recording(self._weights.device)

    def doubt(self, reason: str) -> None:
        """Stop for this reason if the weights differ from now on, and look soon. All ranks must call this together."""
        self._doubt, self._doubted_at = reason, self._node.done

    def after_update(self, optimizer: Optimizer) -> None:
        """Look at what an optimizer has just changed, if that may be its last update before a comparison."""
        updated = [parameter for parameter in parameters_of(optimizer) if parameter in self._parameters]
        if not updated:
            return
        step, age = self._node.done, self._node.done - self._doubted_at
        self._optimizers[optimizer] = None
        if step != self._updated_in:
            self._updates += 1
            self._longest_gap = max(self._longest_gap, step - self._updated_in)
            self._updated_in = step
            self._after_update.clear()
        self._before_pass.clear()
        self._awaits_pass = self._longest_gap >= next_look(age) - age and self._applies
        if self._awaits_pass:
            self._after_update |= _sketches(updated)

    def before_forward(self) -> None:
        """Look again, if this is the first pass after such an update."""
        if self.optimizers_at_start is not None:
            self._start = self._checksum_of_start(self.optimizers_at_start) if self._applies else None
            self.optimizers_at_start = None
        if self._awaits_pass and self._applies:
            self._before_pass = _sketches(list(self._after_update))
        self._awaits_pass = False

    def after_step(self) -> None:
        """Compare the weights, if that is due. All ranks must call this together, and all may get UserError."""
        node = self._node
        if not (is_look(node.done - self._doubted_at) and self._applies):
            return
        with node.waiting_for_all():
            told = self._job.gather(CALL, tuple(self._replica()), may_take_long=True)
            if not self._difference:
                self._compare([_Replica(*replica) for replica in told])
        self._after_update.clear()

    def remind(self) -> None:
        """Repeat the warning at the end of the run, because nobody reads the lines of a whole night."""
        if self._difference and self._job.place.local_rank == 0:
            notify(f"the ranks may have trained different models: {self._difference}")

    def _checksum_of_start(self, optimizers: Sequence[Optimizer]) -> int:
        states = tree_leaves([list(optimizer.state.values()) for optimizer in optimizers])
        tensors = filter(replicas.is_plain, map(local, [*self._weights.parameters, *states]))
        return checksum_of_all([tensor.detach().flatten() for tensor in tensors])

    def _replica(self) -> _Replica:
        device, parameters = self._weights.device, self._weights.parameters
        is_updated = [parameter in self._after_update for parameter in parameters]
        first = self._after_update | _sketches([one for one in parameters if one not in self._after_update])
        second = first | self._before_pass
        sketches = torch.stack([torch.stack([first[parameter], second[parameter]]) for parameter in parameters])
        return _Replica(
            arithmetic=replicas.arithmetic_of(device),
            sketches=sketches.cpu(),
            is_updated=torch.tensor(is_updated, dtype=torch.bool, device="cpu"),
            updates=self._updates,
            settings=replicas.settings_of(list(self._optimizers)),
            start=self._start,
        )

    def _compare(self, told: Sequence[_Replica]) -> None:
        """Report the first rank that differs from its counterpart in the first worker."""
        for rank, replica in enumerate(told):
            first = rank % self._node.grid.ranks_per_worker if self._weights.is_sharded else 0
            if (number := self._differing_parameter(told[first], replica)) is None:
                continue
            names = {parameter: name for name, parameter in self._weights.model.named_parameters()}
            name = names.get(self._weights.parameters[number], f"parameter {number}")
            self._difference = f"in step {self._node.done:,}, '{name}' differed between ranks {first} and {rank}"
            text = f"the ranks train different models: {self._difference}"
            if cause := self._cause({first: told[first], rank: replica}, number):
                self._warn.stop(f"{text}, and {cause}")
            elif self._job.place.local_rank == 0:
                self._warn(f"{text}. {UNKNOWN_CAUSE}")
            return

    def _differing_parameter(self, first: _Replica, other: _Replica) -> int | None:
        """Return the number of a parameter that differs by more than the optimizers' rounding, if any does."""
        parameters, tolerance = self._weights.parameters, replicas.MOST_ROUNDING
        if first.arithmetic == other.arithmetic:
            tolerance = replicas.rounding_of(parameters, self._node.done)
        expected, seen = first.sketches.double(), other.sketches.double()
        is_far = (seen - expected).norm(dim=-1) > tolerance * (expected.norm(dim=-1) + SMALLEST_NORM)
        is_finite_at_one = (seen.isfinite() != expected.isfinite()).any(-1)
        differs = (is_far | is_finite_at_one).all(-1) & (first.is_updated | other.is_updated)
        exempt = replicas.renormalised_in(self._weights.model.modules())
        return next((number for number in differs.nonzero()[:, 0].tolist() if parameters[number] not in exempt), None)

    def _cause(self, pair: Mapping[int, _Replica], number: int) -> str:
        """Return what else differs between two ranks at which this parameter does, with a remedy; empty if nothing."""
        (first_rank, first), (rank, other) = pair.items()
        if self._doubt:
            return self._doubt
        if first.updates != other.updates:
            return (
                f"rank {first_rank} has updated its weights {first.updates:,} times, but rank {rank} {other.updates:,}"
            )
        if setting := replicas.differing_setting({first_rank: first.settings, rank: other.settings}):
            return setting
        after_update, before_pass = other.sketches[number] - first.sketches[number]
        if first.start != other.start and before_pass.dist(after_update) <= STEADY * after_update.norm():
            return f"they have begun with different weights or optimizers: {SAME_START}"
        return ""


def _sketches(parameters: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    return {parameter: sketch(local(parameter)) for parameter in parameters}
