"""The interface of reinforcement learning: workers that make their own data, by acting in environments.

The core plans, times and saves these rollouts. The plug-in has the environments and the algorithms.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.sources import Samples

COPIES = 8
"""environments of a worker, unless the task says otherwise"""


class RolloutEnvironment(Protocol):
    """What the core knows about an environment."""

    @property
    def name(self) -> str: ...

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of an observation."""

    @property
    def actions(self) -> int:
        """The number of actions to choose from."""

    @property
    def nanoseconds(self) -> int:
        """How long a step takes per copy, for the simulated clock."""


class RolloutAlgorithm(Protocol):
    """What the core knows about an algorithm, such as PPO."""

    @property
    def name(self) -> str: ...

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer, unless the run chooses one."""

    @property
    def length(self) -> int:
        """The number of successive steps in a sample."""

    @property
    def minibatches(self) -> int:
        """The number of batches that a worker makes of a rollout."""

    @property
    def passes(self) -> int:
        """How often a worker learns from each step."""

    @property
    def batches(self) -> int:
        """The number of batches until a worker acts again."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """The loss of each sample, [b]."""


@dataclass(frozen=True, kw_only=True)
class Acting(ABC):
    """How the workers of a task make their own data."""

    environment: RolloutEnvironment
    algorithm: RolloutAlgorithm
    copies: int = COPIES
    """environments of each worker, which take their steps side by side"""

    @property
    def saves_environments(self) -> bool:
        """Whether a checkpoint has the state of the environments, so that their episodes go on after it."""
        return True

    @abstractmethod
    def actor(self, batch_size: int, seed: int, rank: int) -> "Actor":
        """A new actor for one worker."""

    @abstractmethod
    def with_algorithm(self, name: str, task_name: str) -> "Acting":
        """A copy with the algorithm that a strategy needs; raises UserError if the user has chosen another one."""

    def knows(self, name: object) -> bool:
        """Whether `with_algorithm` takes this name."""
        return False

    @abstractmethod
    def blank_samples(self, steps: int) -> Samples:
        """Training samples without content, as many as the algorithm makes of this number of steps."""

    @abstractmethod
    def play(self, module: nn.Module, episodes: Tensor) -> Tensor:
        """The return and the length of an episode for each seed, float32 [n, 2].

        Takes the best action each time.
        """

    @abstractmethod
    def film(self, module: nn.Module) -> dict[str, Any] | None:
        """The first test episode, for ``episode.json``: its return, its steps, and pictures of some of them as SVG.

        None if the environment cannot be drawn.
        """


class Actor(ABC):
    """The environments of one worker, and its experience in them.

    The worker acts for the first of every ``algorithm.batches`` batches, and makes all of them from this experience:
    one turn. The experience depends only on the seed, the state of the environments, the weights and the number of the
    turn. So a batch is always the same, however often it is used.
    """

    def __init__(self, acting: Acting, batch_size: int, seed: int, rank: int) -> None:
        self.acting, self.algorithm = acting, acting.algorithm
        self.batch_size, self.seed, self.rank = batch_size, seed, rank
        wanted = batch_size * self.algorithm.minibatches
        self.copies = min(acting.copies, wanted)
        self.pieces = ceil(wanted / self.copies)
        """samples from each copy in a turn"""
        self.turn = -1
        """number of the turn whose samples it has now"""

    def has(self, number: int) -> bool:
        """Whether the actor has the experience for the batch of this number."""
        return self.turn == number // self.algorithm.batches

    @abstractmethod
    def act(self, module: nn.Module, number: int, pieces: Iterable[int]) -> int:
        """Act for the batch of this number, unless it has done so; returns the samples from each copy.

        ``pieces``: the numbers of these samples. It stops when they end.
        """

    @abstractmethod
    def data(self, module: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        """The data of a batch: the inputs [b, …] and the targets [b, …]. Acts with the module if a turn begins."""

    @abstractmethod
    def state(self) -> dict[str, Tensor]:
        """What a checkpoint needs to continue. If an environment cannot be saved, it begins new episodes."""

    @abstractmethod
    def restore(self, state: Mapping[str, Tensor], device: torch.device) -> None:
        """Continue from what `state` returned."""
