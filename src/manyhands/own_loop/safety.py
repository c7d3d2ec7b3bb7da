"""Lets a run whose gradients travel coded return to exact means, with one model at all ranks."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands.clusters.processes.notices import inform_on_host
from manyhands.learner.fallback import failure
from manyhands.learner.safety_net import EQUAL_WEIGHTS, is_look
from manyhands.own_loop.accounts import Overheads
from manyhands.own_loop.choosing import StrategyChooser
from manyhands.own_loop.digests import sketch
from manyhands.own_loop.first_weights import take_first_weights
from manyhands.own_loop.job import ScriptJob
from manyhands.own_loop.steps.node import ScriptNode
from manyhands.own_loop.steps.step import LoopStep
from manyhands.own_loop.torch_private import local, tree_leaves
from manyhands.own_loop.watchers.watcher import RunWarnings, instances
from manyhands.updates.compression import Uncompressed
from manyhands.updates.eden import bits_in_buckets
from manyhands.utils.system.plain import IS_PLAIN, wants_plain

CALL = "the comparison of its weights"
MOST_ROUNDING = 0.02
"""the share of a tensor by which ranks with different devices may differ. Muon, for one, computes in bfloat16"""
SMALLEST_NORM = 0.01
"""A parameter that passes through zero keeps its earlier rounding errors."""


def is_coded(node: ScriptNode) -> bool:
    """Whether its strategy lets several workers step with a mean gradient that travels with eden."""
    has_eden = bool(bits_in_buckets(node.strategy.compression))
    return has_eden and node.capabilities.steps_with_mean_gradient and len(node.workers) > 1


def all_stay_plain(job: ScriptJob) -> bool:
    """Return whether any rank has turned the tuned paths off, and say so. All ranks must call this together."""
    wishes = job.gather("distribute()", wants_plain())
    if any(wishes):
        where = "" if all(wishes) else f" at rank {wishes.index(True)}"
        inform_on_host(f"the gradients travel exactly, as in PyTorch's DDP, because {IS_PLAIN}{where}")
    return any(wishes)


class _Replica(NamedTuple):
    """What a rank tells the others about its model."""

    arithmetic: str
    """equal at ranks that round alike"""
    sketches: Tensor
    """float32 [parameters, SKETCH]"""


class ReplicaGuard:
    """Compares the weights of the ranks at growing intervals. All ranks must make each call together."""

    def __init__(self, job: ScriptJob, step: LoopStep, overheads: Overheads, warn: RunWarnings) -> None:
        self._job, self._step, self._node, self._weights = job, step, step.node, step.node.shared
        self._overheads, self._warn = overheads, warn
        self.chooser: StrategyChooser | None = None
        """if the strategy is ``auto``"""
        self._is_exact = False
        """whether the run has returned to exact means for good"""

    def after_step(self) -> None:
        node, chooser = self._node, self.chooser
        if self._is_exact or not is_coded(node):
            return
        has_wrong_mean = node.compressor.is_exact
        may_choose_streaming = bool(chooser and not chooser.choice)  # for ranks that have resumed from different files
        is_due = is_look(node.done) and not may_choose_streaming
        if has_wrong_mean:
            self._warn.shown.append(f"a coded mean was wrong, so the means are exact from step {node.done:,} on")
            self.stay_exact("a coded mean was wrong")
        if not (has_wrong_mean or is_due):
            return
        node.timer.lap("compute", "between steps")
        replicas = self._job.gather(CALL, tuple(self._replica()), may_take_long=True)
        if not EQUAL_WEIGHTS.passes(lambda: self._compare([_Replica(*told) for told in replicas]), say=self._say):
            self._make_one_model()
            self.stay_exact("the weights of the ranks have differed")
        node.timer.lap("waiting", "for all")

    def stay_exact(self, reason: str) -> None:
        """Give up eden and the choices of ``auto``."""
        self._is_exact = True
        if self.chooser:
            self.chooser.stay_exact(reason)
        elif bits_in_buckets(self._node.compressor.compression):
            self._node.compressor.compression = Uncompressed()

    def _say(self, line: str) -> None:
        if self._job.place.local_rank == 0:
            self._warn(line)

    def _replica(self) -> _Replica:
        device = self._weights.device
        kind = f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
        if device.type == "cuda":
            kind = torch.cuda.get_device_name(device)
        sketches = torch.stack([sketch(local(parameter)) for parameter in self._weights.parameters])
        return _Replica(f"{kind} {torch.__version__}", sketches.cpu())

    def _compare(self, replicas: Sequence[_Replica]) -> None:
        """Raise TrialFailed if two ranks differ by more than their optimizers' rounding."""
        grid, parameters = self._node.grid, self._weights.parameters
        for rank, replica in enumerate(replicas):
            first = rank % grid.ranks_per_worker if self._weights.is_sharded else 0
            sketches, expected = replica.sketches, replicas[first].sketches
            limits = self._tolerance(replica.arithmetic == replicas[first].arithmetic)
            limits = limits * (expected.norm(dim=1) + SMALLEST_NORM)
            differs = ((sketches - expected).norm(dim=1) > limits) | (sketches.isfinite() != expected.isfinite()).any(1)
            if differs.any():
                names = {parameter: name for name, parameter in self._weights.model.named_parameters()}
                name = names.get(parameters[int(differs.nonzero()[0])])
                raise failure(f"in step {self._node.done:,}, '{name}' differs between ranks {first} and {rank}")

    def _tolerance(self, is_alike: bool) -> float:
        """Allow each step to round differently in the last bit of float32, and one such bit of a shorter type."""
        if not is_alike:
            return MOST_ROUNDING
        last_bit = max(torch.finfo(parameter.dtype).eps for parameter in self._weights.parameters)
        return min(MOST_ROUNDING, last_bit + torch.finfo(torch.float32).eps * (64 + self._node.done))

    def _make_one_model(self) -> None:
        """Give all ranks the weights of rank 0, with the gradients and optimizer states that all of them have."""
        own = self._tensors_of_parameters()
        shared = set(own).intersection(*self._job.gather(CALL, list(own)))
        tensors = [*self._weights.tensors(), *(own[name] for name in sorted(shared))]
        with self._overheads.counting("start"):
            take_first_weights(self._job, self._weights.ranks, tensors)
        self._overheads.book()
        self._step.rebase([slice(0, len(self._weights.part))])

    def _tensors_of_parameters(self) -> dict[str, Tensor]:
        """A DDP script does not name its optimizers, and may have several."""
        optimizers = [optimizer for optimizer in instances(Optimizer) if "state" in vars(optimizer)]
        states: dict[str, object] = {}
        for number, parameter in enumerate(self._weights.parameters):
            states[f"{number} gradient"] = parameter.grad
            for optimizer in optimizers:
                if state := optimizer.state.get(parameter):
                    states[f"{number} {type(optimizer).__name__}"] = state
        return {
            f"{name} {place} {leaf.dtype} {leaf.shape}": leaf
            for name, state in states.items()
            for place, leaf in enumerate(tree_leaves(state))
            if isinstance(leaf, Tensor) and leaf.layout == torch.strided
        }
