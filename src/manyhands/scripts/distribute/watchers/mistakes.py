"""Watchers for mistakes in a script that would spoil its run without a sign. Most look only at the first steps."""

from collections.abc import Sequence
from contextlib import ExitStack
from math import inf

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from manyhands.clusters.processes.means.digests import sketch
from manyhands.clusters.processes.means.replicas import rounding_of, steps_of
from manyhands.scripts.distribute.hints import LIBRARIES
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.ddp import StandIn
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.weights import values_of
from manyhands.scripts.distribute.torch_private import count_collectives, local
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher, instances
from manyhands.utils.errors import UserError

WATCHED = 20
"""the most steps in which the ranks compare their gradients, or count the script's own collective operations"""
OTHER_FIRST_WEIGHTS = (
    "the ranks begin with different weights, which most strategies never correct: "
    "initialise or load the model before you call distribute"
)


class ReplicaWatcher(StepWatcher):
    """Checks that the ranks begin with the same weights and at the same step, but with different samples.

    The first gradient that is finite and not zero decides. ``hooks``: closes when the run finishes.
    ``may_skip``: whether a scaler skips steps, so that the optimizers of the ranks may count differently.
    """

    def __init__(
        self,
        job: ScriptJob,
        node: ScriptNode,
        optimizer: Optimizer,
        warn: RunWarnings,
        hooks: ExitStack,
        *,
        may_skip: bool,
    ) -> None:
        self._job, self._node, self._optimizer, self._warn = job, node, optimizer, warn
        self._may_skip = may_skip
        self.is_done = job.place.world == 1
        self.compares_weights = not node.capabilities.keeps_replicas_equal
        """otherwise the `ReplicaGuard` does, which allows for noise that the script adds only for a pass"""
        self._first_weights: int | None = None
        """their checksum"""
        self._before_update: Tensor | None = None
        """a sketch of the weights at the first step, when the script has taken off any noise for its pass"""
        self._earlier_steps = 0
        """that the optimizer had taken before the run"""
        self._norms: dict[int, Tensor] = {}
        """of each parameter's gradient before any exchange"""
        self._hooks = hooks.enter_context(ExitStack())
        for parameter in () if self.is_done else node.shared.parameters:
            self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))  # type: ignore[no-untyped-call]
        self._hooks.enter_context(optimizer.register_step_pre_hook(torch.compiler.disable(self._note_update)))  # type: ignore[no-untyped-call]

    def _note_update(self, *_: object) -> None:
        if self.compares_weights and not self.is_done and not self._node.done:
            self._before_update = torch.stack([sketch(local(one)) for one in self._node.shared.parameters]).cpu()

    def _note_gradient(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._norms[id(parameter)] = values_of(parameter.grad).norm()

    def after_change(self, *, is_exchange: bool) -> None:
        if self.is_done or is_exchange or self._node.done:
            return
        self._earlier_steps = steps_of(self._optimizer)
        if self.compares_weights:
            self._first_weights, _ = self._node.shared.checksums()

    def after_step(self, step: StepView) -> None:
        node, grid = self._node, self._node.grid
        start = (self._first_weights, self._earlier_steps) if step.number == 1 else (None, 0)
        own = sum(map(float, self._norms.values())), self._before_update, *start
        with node.waiting_for_all():
            told = self._job.gather("its first step", own, may_take_long=True)
        norms, sketches, first_weights, earlier_steps = zip(*told, strict=True)
        differ = grid.differ_between_workers(first_weights) and self._still_differ(sketches)
        if difference := self._difference_of_starts(earlier_steps, weights_differ=differ):
            if differ and not node.capabilities.keeps_replicas_equal:
                self._warn.stop(difference)
            self._warn.for_all(difference)
        decides = all(0 < norm < inf for norm in norms)
        compared = norms[:: grid.ranks_per_worker] if grid.workers > 1 else norms
        if decides and len(set(compared)) == 1:
            self._warn.for_all(
                "all ranks have the same gradient, so they probably train on the same samples: "
                "use a DistributedSampler, or give each rank its own seed"
            )
        self.is_done, self._norms = decides or step.number > WATCHED, {}
        if self.is_done:
            self._hooks.close()

    def _still_differ(self, sketches: Sequence[Tensor | None]) -> bool:
        """A rank has no sketch if its scaler has skipped the step."""
        tolerance, per_worker = rounding_of(self._node.shared.parameters, steps=1), self._node.grid.ranks_per_worker
        pairs = ((sketches[rank % per_worker], other) for rank, other in enumerate(sketches))
        return any(
            first is None or other is None or first.dist(other) > tolerance * first.norm() for first, other in pairs
        )

    def _difference_of_starts(self, earlier_steps: Sequence[int], *, weights_differ: bool) -> str:
        first, last = min(earlier_steps), max(earlier_steps)
        if first != last and not self._may_skip:
            return (
                f"the ranks have resumed from different snapshots: the optimizer of rank {earlier_steps.index(first)} "
                f"has taken {first:,} steps, and that of rank {earlier_steps.index(last)} {last:,}. Give all hosts the "
                f"same file, or {self._node.hints.resume}"
            )
        return OTHER_FIRST_WEIGHTS if weights_differ else ""


class DdpWatcher(StepWatcher):
    """Lets training through a DDP around the model raise UserError. One that is never called may stay.

    Nothing leads from a model to its wrappers, so the garbage collector finds them. That takes some
    hundredths of a second, and a run does it only twice. ``hooks``: closes when the run finishes.
    """

    def __init__(self, job: ScriptJob, node: ScriptNode, hooks: ExitStack) -> None:
        self._job, self._node, self._hooks = job, node, hooks
        self._refuse_ddp()

    def after_step(self, step: StepView) -> None:
        self.is_done = True
        with self._job.off_the_clock():
            self._refuse_ddp()  # the script may have made one after the run

    def _refuse_ddp(self) -> None:
        parameters = set(self._node.shared.parameters)
        for wrapper in instances(DistributedDataParallel):
            module = getattr(wrapper, "module", None)  # its construction may have failed
            if module is not None and not isinstance(module, StandIn) and parameters & set(module.parameters()):
                self._hooks.enter_context(wrapper.register_forward_pre_hook(_refuse_training))


class CollectivesWatcher(StepWatcher):
    """Counts the script's own collective operations, for which workers with their own weights must wait."""

    def __init__(self, node: ScriptNode, warn: RunWarnings) -> None:
        self._node, self._warn = node, warn
        self._steps = 0
        """that have ended in this process, since the workers have weights of their own"""
        self._collectives = 0
        """those on the script's process group until the end of the first such step"""

    def follow_strategy(self) -> None:
        self.is_done = self._node.strategy.joint_steps or len(self._node.workers) == 1

    def after_step(self, step: StepView) -> None:
        self._steps += 1
        if self._steps == 1:
            self._collectives = count_collectives()
        elif self._steps == 1 + WATCHED:
            self._adapt_to_collectives(count_collectives() - self._collectives)
        self.is_done = self._steps > WATCHED

    def _adapt_to_collectives(self, count: int) -> None:
        """On a slow link, they would queue behind our messages. So these wait for the backward pass, which has few."""
        if count >= WATCHED:
            self._node.swaps.holds_back = True
            self._warn.for_all(
                f"the script has made {count:,} collective operations of its own in {WATCHED} steps; each costs a "
                f"round trip and the wait for the slowest rank, which {self._node.strategy.name} would save: "
                "gather metrics less often"
            )


def _refuse_training(*_: object) -> None:
    if torch.is_grad_enabled():
        raise UserError(
            "the script still trains through DistributedDataParallel, which averages the gradients whatever the "
            f"strategy: call run.model(…) instead; {LIBRARIES}"
        )
