"""A task small enough to train in milliseconds. Processes import it by name, so it lives at module level."""

import os
import time
from collections.abc import Callable, Container
from dataclasses import replace
from itertools import count
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands.tasks.task import Task

FEATURES, CLASSES = 6, 3


class Plain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(FEATURES, 8), nn.Tanh(), nn.Linear(8, CLASSES))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs)  # type: ignore[no-any-return]


class Normed(Plain):
    """With batch norm: its statistics are buffers, which every strategy must carry along."""

    def __init__(self) -> None:
        super().__init__()
        self.layers.insert(1, nn.BatchNorm1d(8))


class Dropped(Normed):
    """With dropout too: the forward pass draws random numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.layers.insert(3, nn.Dropout(0.2))


class Gated(Normed):
    """With a second input: which of the features count."""

    def forward(self, inputs: Tensor, gates: Tensor) -> Tensor:
        return super().forward(inputs * gates)


class Spared(Plain):
    """With parameters that have no part in the loss, such as a head that is not in use."""

    def __init__(self) -> None:
        super().__init__()
        self.spare = nn.Linear(2, 2)


class Deep(nn.Sequential):
    """For strategies that divide the model: eleven blocks with weights, and three pairs of dense layers to share."""

    def __init__(self, dropout: float = 0.0, pairs: int = 3) -> None:
        super().__init__(nn.Linear(FEATURES, 8))
        for _ in range(pairs):
            self.extend([nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.LayerNorm(8), nn.Dropout(dropout)])
        self.append(nn.Linear(8, CLASSES))


class DeepDropped(Deep):
    """With dropout."""

    def __init__(self) -> None:
        super().__init__(0.2)


class Shallow(Deep):
    """With five blocks that have weights. That is enough for most tests, and each block costs messages."""

    def __init__(self) -> None:
        super().__init__(pairs=1)


class ShallowDropped(Deep):
    """With dropout."""

    def __init__(self) -> None:
        super().__init__(0.2, pairs=1)


def in_float32(model: Callable[[], nn.Module]) -> nn.Module:
    """Build a model with the same weights, whatever the defaults of torch are."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.device("cpu"):
            return model()
    finally:
        torch.set_default_dtype(before)


def toy(model: type[nn.Module] = Plain, samples: int = 240) -> Task:
    """Three overlapping clouds of points."""
    generator = torch.Generator().manual_seed(7)
    targets = torch.arange(samples + 30) % CLASSES
    inputs = torch.randn(samples + 30, FEATURES, generator=generator)
    inputs[:, :CLASSES] += torch.eye(CLASSES)[targets]
    return Task(
        public=True,
        model=model,
        train=(inputs[:samples], targets[:samples]),
        test=(inputs[samples:], targets[samples:]),
    )


def gated() -> Task:
    """The same with two inputs."""
    plain = toy(Gated)
    train, test = (replace(one, extra=(one.inputs.roll(1, 0) > 0,)) for one in (plain.train, plain.test))
    return replace(plain, train=train, test=test)


class Dawdling(Plain):
    """Slow in one process of a cluster, that of rank 1: a fifth of a second for each batch."""

    ranks: Container[int] = (1,)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and dist.is_initialized() and dist.get_rank() in self.ranks:
            time.sleep(0.2)
        return super().forward(inputs)


class AllDawdling(Dawdling):
    """Slow in the first three processes."""

    ranks = range(3)


class Stuck(Plain):
    """In the process of rank 1, it stands still from the first row of a history until the sixth."""

    def __init__(self, history: Path) -> None:
        super().__init__()
        self.history = history

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and dist.is_initialized() and dist.get_rank() == 1:
            while self.history.exists() and self.history.read_text().count("\n") < 6:
                time.sleep(0.02)
        return super().forward(inputs)


HALT = "MANYHANDS_TEST_HALT"
_batches = count(1)


class Halting(Normed):
    """Where ``HALT`` is in the environment: a process of a cluster stands still at its fifteenth batch."""

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and HALT in os.environ and dist.is_initialized() and next(_batches) >= 15:
            time.sleep(600)
        return super().forward(inputs)
