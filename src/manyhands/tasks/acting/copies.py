"""Several copies of an environment side by side. Where an episode ends, the next one begins in the same step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.config.own_code import in_one_line
from manyhands.errors import RunError
from manyhands.seeds import stream
from manyhands.system.device import CPU

if TYPE_CHECKING:
    from manyhands.tasks.acting.environments import Environment


@contextmanager
def named_errors(name: str) -> Iterator[None]:
    """Turn any error in the code of an environment into a RunError of one line."""
    try:
        yield
    except Exception as error:
        raise RunError(f"{name}: {in_one_line(error)}") from error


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
        """The same on a device."""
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


class TensorCopies:
    """Copies of an `Environment`. Episode k of a copy depends only on the copy's seed, on k and on the actions.

    The environments run on the processor, and their observations move to ``device``.
    """

    observations: Tensor

    def __init__(self, environment: Environment, seeds: Sequence[int], device: torch.device = CPU) -> None:
        self._environment = environment
        self._seeds = list(seeds)
        self._device = device
        self._steps = np.zeros(len(self._seeds), dtype=np.int64)
        self._episodes = np.zeros(len(self._seeds), dtype=np.int64)
        self._states = torch.from_numpy(self._first_states(range(len(self._seeds))))
        self.observations = environment.observe(self._states).to(device)

    def step(self, actions: Tensor) -> Transition:
        """Take one action in each copy: int64 [n]."""
        with named_errors(self._environment.name):
            states, rewards, over = self._environment.step(self._states, actions.cpu())
            observations = last = self._environment.observe(states)
        self._steps += 1
        full = self._steps >= self._environment.limit
        ended = over.numpy() | full
        cut = torch.from_numpy(ended ^ over.numpy())
        if ended.any():
            places = np.flatnonzero(ended)
            self._steps[places] = 0
            self._episodes[places] += 1
            numbers = states.numpy().copy()
            numbers[places] = self._first_states(places.tolist())
            states = torch.from_numpy(numbers)
            observations = self._environment.observe(states)
        self._states = states
        transition = Transition(observations, rewards, over, cut, last).to(self._device)
        self.observations = transition.observations
        return transition

    def state(self) -> dict[str, Tensor]:
        """The state of each environment, its episode's number, and the steps taken in this episode."""
        return {
            "states": self._states.clone(),
            "steps": torch.tensor(self._steps),
            "episodes": torch.tensor(self._episodes),
        }

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Continue from what `state` returned, with the same bits if the seeds are the same."""
        self._states = state["states"].cpu().clone()
        self._steps = state["steps"].cpu().numpy().copy()
        self._episodes = state["episodes"].cpu().numpy().copy()
        self.observations = self._environment.observe(self._states).to(self._device)

    def _first_states(self, places: Sequence[int]) -> NDArray[np.float64]:
        """The states in which the present episodes of these copies begin."""
        streams = [stream(self._seeds[place], "episode", int(self._episodes[place])) for place in places]
        return np.array([self._environment.start(rng) for rng in streams], dtype=np.float64)
