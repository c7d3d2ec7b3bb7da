"""Warns if ranks that should have the same weights do not. It never changes them.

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

from manyhands.clusters.processes.digests import sketch
from manyhands.clusters.processes.notices import notify
from manyhands.learner.safety_net import is_look, next_look
from manyhands.own_loop.checks import parameters_of
from manyhands.own_loop.job import ScriptJob
from manyhands.own_loop.steps.node import ScriptNode
from manyhands.own_loop.torch_private import local
from manyhands.own_loop.watchers.watcher import RunWarnings
from manyhands.utils.system.device import is_recording

CALL = "the comparison of its weights"
MOST_ROUNDING = 0.02
"""the share of a tensor by which ranks with different devices may differ. Muon, for one, computes in bfloat16"""
SMALLEST_NORM = 0.01
"""A parameter that passes through zero keeps its earlier rounding errors."""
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
        self.cause = ""
        """how the ranks' optimizers differed then; empty if they seemed alike"""

    @property
    def _applies(self) -> bool:
        node = self._node
        is_replicated = node.grid.workers > 1 if self._weights.is_sharded else node.grid.world > 1
        should_be_equal = bool(node.capabilities.keeps_replicas_equal)
        return is_replicated and should_be_equal and not is_recording(self._weights.device)

    def after_update(self, optimizer: Optimizer) -> None:
        """Look at what an optimizer has just changed, if that may be its last update before a comparison."""
        updated = [parameter for parameter in parameters_of(optimizer) if parameter in self._parameters]
        if not updated:
            return
        step = self._node.done
        self._optimizers[optimizer] = None
        if step != self._updated_in:
            self._updates += 1
            self._longest_gap = max(self._longest_gap, step - self._updated_in)
            self._updated_in = step
            self._after_update.clear()
        self._before_pass.clear()
        self._awaits_pass = step + self._longest_gap >= next_look(step) and self._applies
        if self._awaits_pass:
            self._after_update |= _sketches(updated)

    def before_forward(self) -> None:
        """Look again, if this is the first pass after such an update."""
        if self._awaits_pass and self._applies:
            self._before_pass = _sketches(list(self._after_update))
        self._awaits_pass = False

    def after_step(self) -> None:
        """Compare the weights, if that is due. All ranks must call this together."""
        node = self._node
        if not (is_look(node.done) and self._applies):
            return
        node.timer.lap("compute", "between steps")
        told = self._job.gather(CALL, tuple(self._replica()), may_take_long=True)
        if not self._difference:
            self._compare([_Replica(*replica) for replica in told])
        self._after_update.clear()
        node.timer.lap("waiting", "for all")

    def remind(self) -> None:
        """Repeat the warning at the end of the run, because nobody reads the lines of a whole night."""
        if self._difference and self._job.place.local_rank == 0:
            notify(f"the ranks may have trained different models: {self._difference}")

    def _replica(self) -> _Replica:
        device, parameters = self._weights.device, self._weights.parameters
        kind = f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
        if device.type == "cuda":
            kind = torch.cuda.get_device_name(device)
        is_updated = [parameter in self._after_update for parameter in parameters]
        first = self._after_update | _sketches([one for one in parameters if one not in self._after_update])
        second = first | self._before_pass
        sketches = torch.stack([torch.stack([first[parameter], second[parameter]]) for parameter in parameters])
        return _Replica(
            arithmetic=f"{kind} {torch.__version__}",
            sketches=sketches.cpu(),
            is_updated=torch.tensor(is_updated, dtype=torch.bool, device="cpu"),
            updates=self._updates,
            settings=_settings_of(list(self._optimizers)),
        )

    def _compare(self, replicas: Sequence[_Replica]) -> None:
        """Warn of the first rank that differs from its counterpart in the first worker."""
        for rank, replica in enumerate(replicas):
            first = rank % self._node.grid.ranks_per_worker if self._weights.is_sharded else 0
            if name := self._differing_parameter(replicas[first], replica):
                self.cause = _cause({first: replicas[first], rank: replica})
                self._difference = f"in step {self._node.done:,}, '{name}' differed between ranks {first} and {rank}"
                if self.cause:
                    self._difference += f", and {self.cause}"
                if self._job.place.local_rank == 0:
                    remedy = "Stop the job, and make that equal at all ranks" if self.cause else UNKNOWN_CAUSE
                    self._warn(f"the ranks train different models: {self._difference}. {remedy}")
                return

    def _differing_parameter(self, first: _Replica, other: _Replica) -> str:
        """Return the name of a parameter that differs by more than the optimizers' rounding; empty if none does."""
        expected, seen = first.sketches.double(), other.sketches.double()
        limits = self._tolerance(first.arithmetic == other.arithmetic) * (expected.norm(dim=-1) + SMALLEST_NORM)
        is_far = (seen - expected).norm(dim=-1) > limits
        is_finite_at_one = (seen.isfinite() != expected.isfinite()).any(-1)
        differs = (is_far | is_finite_at_one).all(-1) & (first.is_updated | other.is_updated)
        if not differs.any():
            return ""
        names = {parameter: name for name, parameter in self._weights.model.named_parameters()}
        number = int(differs.nonzero()[0])
        return names.get(self._weights.parameters[number], f"parameter {number}")

    def _tolerance(self, is_alike: bool) -> float:
        """Allow each step to round differently in the last bit of float32, and one such bit of a shorter type."""
        if not is_alike:
            return MOST_ROUNDING
        last_bit = max(torch.finfo(parameter.dtype).eps for parameter in self._weights.parameters)
        return min(MOST_ROUNDING, last_bit + torch.finfo(torch.float32).eps * (64 + self._node.done))


def _sketches(parameters: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    return {parameter: sketch(local(parameter)) for parameter in parameters}


def _settings_of(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the plain settings of all groups. A key reads like "`lr` of Adam"."""
    settings = {}
    for optimizer in optimizers:
        for number, group in enumerate(optimizer.param_groups):
            owner = type(optimizer).__name__
            if len(optimizer.param_groups) > 1:
                owner += f"'s group {number}"
            for name, value in group.items():
                if isinstance(value, Tensor) and value.numel() == 1:
                    value = value.item()
                numbers = value if isinstance(value, tuple) else (value,)
                if all(isinstance(one, int | float) for one in numbers):
                    settings[f"`{name}` of {owner}"] = str(value)
    return settings


def _cause(replicas: Mapping[int, _Replica]) -> str:
    """Return how the optimizers of these two ranks differ; empty if they seem alike."""
    (first_rank, first), (rank, other) = replicas.items()
    if first.updates != other.updates:
        return f"rank {first_rank} has updated its weights {first.updates:,} times, but rank {rank} {other.updates:,}"
    for name, value in first.settings.items():
        if other.settings.get(name, value) != value:
            return f"{name} is {value} at rank {first_rank}, but {other.settings[name]} at rank {rank}"
    return ""
