"""Several copies of an environment side by side. Where an episode ends, the next one begins in the same step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

import torch
from torch import Tensor


class Transition(NamedTuple):
    """What a step led to, for each of n copies."""

    observations: Tensor
    """[n, *shape]: after the step; where an episode ended, the first one of the next episode"""
    rewards: Tensor
    """float32 [n]"""
    over: Tensor
    """bool [n]: the episode reached its end, after which no reward can follow"""
    cut: Tensor
    """bool [n]: the episode was cut off at the limit of steps, and was not over"""
    last: Tensor
    """[n, *shape]: after the step, before any new episode"""

    def to(self, device: torch.device) -> Transition:
        """This transition with its tensors on a device."""
        return self if self.rewards.device == device else Transition(*[part.to(device) for part in self])


class Copies(Protocol):
    """Copies of one environment that take their steps together."""

    observations: Tensor
    """float32 [n, *shape]: the current observation of each copy"""

    def step(self, actions: Tensor) -> Transition:
        """Take one action in each copy: int64 [n]."""

    def state(self) -> dict[str, Tensor]:
        """All that a checkpoint needs to continue with the same bits; empty if the environment cannot be saved."""

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Continue from what `state` returned."""
