"""Stops a launched script whose ranks do not train one model. It needs no wrapper, and no strategy.

Ranks with the same gradients are *replicas*, whether DDP averages these or the script itself. The parts of a sharded
model and workers with weights of their own are not. Replicas with different weights are no proof of a mistake, because
a script may want that. So the job stops only if there is also a sign: other files, arguments, snapshots or settings.

Whoever has first imported torch is only half imported by now, so this needs no module that could be that one.
"""

import gc
import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import dist as distance
from math import hypot
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import Store
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from manyhands.clusters.processes.means import replicas
from manyhands.clusters.processes.means.digests import sketch
from manyhands.scripts.job.place import OVERRULE, Place
from manyhands.scripts.ranks.same_start import SAMPLED, LoadLog, RankStart, contradiction, doubt_about

PATIENCE = 5.0
"""seconds for which a rank waits for the same step of another"""
MOST_TIMEOUTS = 2
"""after which it waits no more. The other rank may have no optimizer at all"""
FIRST_STEPS, LONGEST_INTERVAL = 3, 256
"""the steps that show who is a replica, and the most steps between two later comparisons"""
MOST_OPTIMIZERS = 8
"""that are followed. A script may have one for each parameter"""
SAME_DIRECTION = 1e-6
"""the distance between two gradients of length 1 up to which they are the same. Ranks may clip or scale differently"""


class RankStep(NamedTuple):
    """What a rank tells the others about a step of one optimizer. The lists are from `sample_of`."""

    number: int
    gradients: list[list[float]]
    """before and after the step: a closure computes the gradient within it, and some optimizers overwrite it"""
    weights: list[float]
    """before the step, when the script has taken off any noise, and has sent the weights that it updates alone"""
    settings: dict[str, str]
    counted: int
    """the optimizer's own count, with the steps before a resume; 0 if it has none"""


@dataclass
class _Followed:
    """One of the script's optimizers."""

    number: int
    partners: list[int]
    """the ranks with which it is compared"""
    steps: int = 0
    first_weights: list[float] = field(default_factory=list)
    weights: list[float] = field(default_factory=list)
    gradient: list[float] = field(default_factory=list)
    """both as they were before the latest step that was due"""
    replicas: set[int] = field(default_factory=set)

    def key(self, rank: int) -> str:
        """Return where a rank tells its latest step. The first ones stay, so that both ranks of a pair see them."""
        return f"launch/steps/{self.number}/{rank}/{min(self.steps, FIRST_STEPS + 1)}"


def sample_of(values: Sequence[object]) -> list[float]:
    """Return a sketch of a few numbers from all over each plain tensor. This waits for a GPU."""
    tensors = [value.detach() for value in values if replicas.is_plain(value)]
    samples = [tensor.flatten()[:: tensor.numel() // SAMPLED | 1].to(tensors[0].device).float() for tensor in tensors]
    return sketch(torch.cat(samples or [torch.zeros(1, dtype=torch.float32, device="cpu")])).tolist()


def have_same_gradient(first: RankStep, other: RankStep) -> bool:
    for ours, theirs in zip(first.gradients, other.gradients, strict=True):
        if (length := hypot(*ours)) > 0 and (other_length := hypot(*theirs)) > 0:
            scaled = [number * length / other_length for number in theirs]
            if distance(ours, scaled) < SAME_DIRECTION * length:
                return True
    return False


class ModelCheck:
    """The check in one rank. Rank 0 compares itself with all others, and these compare themselves with rank 0.

    They do so at growing intervals. If they have begun differently, rank 0 does so in every step, before it can save.
    """

    def __init__(self, place: Place) -> None:
        self._place, self.loads = place, LoadLog(place)
        self._followed = WeakKeyDictionary[Optimizer, _Followed]()
        self._optimizers = 0
        self._starts: dict[int, RankStart] = {}
        self._has_doubt = False
        self._exempt: set[Tensor] = set()
        self._timeouts = self._pid = 0

    def install(self) -> None:
        self.loads.install()
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or not dist.is_initialized():
            return
        with suppress(dist.DistError):  # the script will notice that the store is lost
            if not self._starts:
                self._begin()
            if optimizer not in self._followed and self._optimizers < MOST_OPTIMIZERS:
                partners = [0] if dist.get_rank() else list(range(1, dist.get_world_size()))
                self._followed[optimizer] = _Followed(self._optimizers, partners)
                self._optimizers += 1
            if followed := self._followed.get(optimizer):
                followed.steps += 1
                if self._is_due(followed):
                    followed.weights = sample_of(self._weights(optimizer))
                    followed.first_weights = followed.first_weights or followed.weights
                    followed.gradient = self._sample_gradient(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or not (followed := self._followed.get(optimizer)):
            return
        if not self._is_due(followed):
            return
        own = RankStep(
            number=followed.steps,
            gradients=[followed.gradient, self._sample_gradient(optimizer)],
            weights=followed.weights,
            settings=replicas.settings_of([optimizer]),
            counted=replicas.steps_of(optimizer),
        )
        with suppress(dist.DistError):
            _store().set(followed.key(dist.get_rank()), json.dumps(own))
            for rank in followed.partners:
                if _is_for_all(own.number) or (
                    dist.get_rank() == 0 and rank in followed.replicas and self._doubt(rank)
                ):
                    self._compare(optimizer, own, rank)
        if own.number == FIRST_STEPS:
            followed.partners = sorted(followed.replicas)

    def _begin(self) -> None:
        kinds = [kind for base in replicas.EMBEDDINGS for kind in (base, *base.__subclasses__())]
        self._exempt, self._pid = replicas.renormalised_in(gc.get_referrers(*kinds)), os.getpid()
        self._starts[dist.get_rank()] = start = self.loads.close()
        _store().set(f"launch/starts/{start.rank}", json.dumps(start))

    def _is_due(self, followed: _Followed) -> bool:
        """A forked child has the rank's connection to the store, and must not use it."""
        if not (followed.partners and (self._has_doubt or _is_for_all(followed.steps))):
            return False
        is_recorded = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]
        return dist.is_initialized() and os.getpid() == self._pid and not is_recorded

    def _weights(self, optimizer: Optimizer) -> list[Tensor]:
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        return [parameter for parameter in parameters if replicas.is_plain(parameter) and parameter not in self._exempt]

    def _sample_gradient(self, optimizer: Optimizer) -> list[float]:
        return sample_of([weights.grad for weights in self._weights(optimizer)])

    def _pair(self, rank: int) -> tuple[RankStart, RankStart]:
        return self._starts[0], self._starts[max(rank, dist.get_rank())]

    def _doubt(self, rank: int) -> str:
        return doubt_about(*self._pair(rank)) if rank in self._starts else ""

    def _compare(self, optimizer: Optimizer, own: RankStep, rank: int) -> None:
        followed, own_rank = self._followed[optimizer], dist.get_rank()
        if not (other := self._same_step(followed.key(rank), own.number)):
            return
        if rank not in self._starts:
            self._starts[rank] = RankStart(*json.loads(_store().get(f"launch/starts/{rank}")))
            self._has_doubt |= bool(self._doubt(rank))
            if reason := contradiction(*self._pair(rank), steps=(own.counted, other.counted)):
                self._place.stop_script(f"{reason}. {OVERRULE}")
        if not have_same_gradient(own, other):
            if (
                own.number > FIRST_STEPS
            ):  # the script may have turned to local steps, which must not wait for each other
                followed.replicas.discard(rank)
            return
        followed.replicas.add(rank)
        settings = dict(sorted({own_rank: own.settings, rank: other.settings}.items()))
        sign = self._doubt(rank) or replicas.differing_setting(settings)
        if sign and not distance(own.weights, other.weights) <= self._tolerance(optimizer, own, rank):
            self._place.stop_script(
                f"would train different models: in step {own.number:,}, the weights differ between ranks 0 and "
                f"{max(settings)}, and {sign}. Give all hosts the same files, arguments and snapshot. {OVERRULE}"
            )

    def _same_step(self, key: str, number: int) -> RankStep | None:
        """Wait for another rank's step. None if that rank is ahead, or does not come."""
        deadline = time.monotonic() + PATIENCE
        while True:
            other = RankStep(*json.loads(_store().get(key))) if _store().check([key]) else None
            if other and other.number >= number:
                return other if other.number == number else None
            if self._timeouts >= MOST_TIMEOUTS:
                return None
            if time.monotonic() > deadline:
                self._timeouts += 1
                return None
            time.sleep(0.001)

    def _tolerance(self, optimizer: Optimizer, own: RankStep, rank: int) -> float:
        """Return the distance that rounding can cause. Unlike devices may also differ by a share of their progress."""
        tolerance = replicas.rounding_of(self._weights(optimizer), own.number) * hypot(*own.weights)
        if self._starts[rank].arithmetic != self._starts[dist.get_rank()].arithmetic:
            tolerance += replicas.MOST_ROUNDING * distance(own.weights, self._followed[optimizer].first_weights)
        return tolerance


def _is_for_all(step: int) -> bool:
    """Whether all ranks compare this step."""
    return step <= FIRST_STEPS or step.bit_count() == 1 or step % LONGEST_INTERVAL == 0


def _store() -> Store:
    return dist.distributed_c10d._get_default_store()
