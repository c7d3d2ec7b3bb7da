"""Gradients that are not finite, and the GradScaler that skips their steps."""

import gc

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.clusters.processes.exchanges import add_up
from manyhands.scripts.distribute.start.checks import parameters_of
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.weights import values_of
from manyhands.scripts.distribute.torch_private import has_scaled, norms
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, instances
from manyhands.updates.compression import is_residual
from manyhands.utils.errors import RunError

UNTOLD_SCALER = (
    "the loss seems to come from a GradScaler: give it to distribute as `scaler`, or else train_loss and whatever the "
    "strategy remembers of gradients include its factor"
)


class Overflows:
    """Says whether a step will be skipped. A scaler does not call the optimizer then, so no hook would notice."""

    def __init__(self, node: ScriptNode, optimizer: Optimizer, scaler: GradScaler | None, warn: RunWarnings) -> None:
        self._node, self._weights, self._optimizer, self._warn = node, node.shared, optimizer, warn
        self.scaler = scaler if scaler and scaler.is_enabled() else None
        self._skipped_scale = 0.0
        self._has_untold_scaler: bool | None = None
        """None until it matters"""

    @property
    def are_local(self) -> bool:
        """Whether the scaler of one worker may skip a step that the others take."""
        return bool(self.scaler) and len(self._node.workers) > 1 and not self._node.capabilities.keeps_replicas_equal

    @property
    def scale(self) -> float:
        """The scaler's factor in losses and gradients."""
        return self.scaler.get_scale() if self.scaler else 1.0

    def is_finite(self) -> bool:
        """Whether this worker's gradient is finite."""
        is_sharded = self._weights.is_sharded
        gradients = [parameter.grad for parameter in parameters_of(self._optimizer) if parameter.grad is not None]
        if not gradients:
            return True
        gradients = [values_of(one) if is_sharded or one.is_sparse else one.detach() for one in gradients]
        # On a processor, sums are faster; on a GPU, all norms take one kernel. Both can overflow by themselves.
        totals = [one.sum() for one in gradients] if gradients[0].is_cpu else list(norms(gradients))
        is_finite = bool(torch.stack(totals).isfinite().all()) or all(one.isfinite().all() for one in gradients)
        return not self._weights.ranks.any(not is_finite) if is_sharded else is_finite

    def scaler_will_skip(self, *, must_be_finite: bool = False) -> bool:
        """Whether a scaler will skip this worker's gradient.

        Without one, the script decides what to do if it is not finite; with ``must_be_finite``, this raises RunError.
        """
        if self.scaler:
            return not self.is_finite()
        if not (self._weights.can_read_without_sync or must_be_finite):
            return self._finds_untold_scaler() and not self.is_finite()
        if self.is_finite():
            return False
        if must_be_finite and not self._finds_untold_scaler():
            raise RunError(self._describe())
        if self._has_untold_scaler is None:
            self._warn(self._describe())
        return self._finds_untold_scaler()

    def _finds_untold_scaler(self) -> bool:
        if self._has_untold_scaler is None:
            self._has_untold_scaler = _has_active_scaler()
        return self._has_untold_scaler

    def at_any_worker(self) -> bool:
        """Whether the scaled gradient of any rank has overflowed. It would ruin whatever the strategy remembers."""
        node = self._node
        if not self.scaler:
            if node.compressor.is_exact or self.is_finite():
                return False
            raise RunError(self._describe())
        overflows = torch.tensor([float(not self.is_finite())], dtype=torch.float32, device="cpu")
        if len(node.workers) > 1:
            with node.waiting_for_all("gradient"):
                add_up(overflows, node.links.groups[node.workers])
        return bool(overflows)

    def note_skip(self) -> None:
        """Note that the run has skipped the step of the present gradient."""
        self._skipped_scale = self.scale

    @property
    def awaits_backoff(self) -> bool:
        """Whether the model still has that gradient, and the scaler has yet to lower its factor."""
        return self.scale == self._skipped_scale and not self.is_finite()

    def warn_of_untold_scaler(self) -> None:
        """After the first step, search for a scaler that the run lacks, if its factor is in a loss or in a residual."""
        node = self._node
        has_residual = node.strategy.sends_gradients and any(map(is_residual, node.state))
        if node.rank == 0 and not self.scaler and (node.account.unread or has_residual) and _has_active_scaler():
            self._warn(UNTOLD_SCALER)

    def _describe(self) -> str:
        node = self._node
        return f"the gradient of rank {node.rank} is not finite in step {node.done + 1:,}: {node.hints.avoid_overflow}"


def _has_active_scaler() -> bool:
    """Whether the script has a GradScaler that has scaled a loss."""
    if not any(map(has_scaled, instances(GradScaler))):
        return False
    gc.collect()  # or that of an earlier training would count
    return any(map(has_scaled, instances(GradScaler)))
