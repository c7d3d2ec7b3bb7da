"""Tasks as users write them. ``make.py`` puts a copy into each archive, and the tests use only that copy.

The samples come from random whole numbers, which have the same bits on every processor.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands import Task

PIXEL_MAX = 255


def pixels(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Images, uint8 [count, 1, 4, 4], and which of their first three rows is the brightest."""
    images = torch.randint(256, (count, 1, 4, 4), generator=torch.Generator().manual_seed(seed))
    return images.to(torch.uint8), images[:, 0, :3].sum(2).argmax(1)


def numbers(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """The same images from -1 to 1."""
    images, targets = pixels(count, seed)
    return images / 128 - 1, targets


def task_of(model: Callable[[], nn.Module], samples: Any = numbers, **others: Any) -> Task:
    return Task(model=model, train=samples(128, 0), test=samples(16, 1), **others)


class Convolutional(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.convolution, self.dropout, self.last = nn.Conv2d(1, 2, 3), nn.Dropout(0.25), nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        assert x.dim() == 4
        return self.last(self.dropout(self.convolution(x).relu().flatten(1)))


class Dense(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(16, 4), nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.first(x.flatten(1)).relu())


class DividesByLiteral(Dense):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x / 255)


class DividesByName(Dense):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x / PIXEL_MAX)


class ShiftsLate(Dense):
    """A worker takes 16 steps in an epoch. So the shift begins after a trial, and after the stop in epoch 2."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.register_buffer("shift", torch.zeros(1, 4, 4))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
            if self.steps > 40:
                self.shift += 0.1 * x.mean(0)
        return super().forward(x - self.shift)


class Masked(Dense):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mask", torch.ones(4, 4).tril())

    def set_mask(self, m: Tensor) -> None:
        """Nothing calls this."""
        self.mask = m

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x * self.mask)


class Surrogate(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        context.save_for_backward(x)
        return torch.relu(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        (x,) = context.saved_tensors
        return gradient * torch.sigmoid(x)


class WithSurrogate(Dense):
    def forward(self, x: Tensor) -> Tensor:
        return self.last(Surrogate.apply(self.first(x.flatten(1))))


def normalised() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.BatchNorm1d(4, momentum=None), nn.ReLU(), nn.Linear(4, 3))


def two_layers() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.ReLU(), nn.Linear(4, 3))


dropout = task_of(Convolutional, loss=nn.CrossEntropyLoss())
bytes_by_literal = task_of(DividesByLiteral, pixels)
bytes_by_name = task_of(DividesByName, pixels)
late_buffer = task_of(ShiftsLate)
constant_buffer = task_of(Masked)
cumulative_norm = task_of(normalised)
surrogate = task_of(WithSurrogate)
in_stages = task_of(two_layers)
in_columns = task_of(two_layers)

TRAIN, TEST = {"north": numbers(20, 2), "south": numbers(12, 3)}, {"north": numbers(8, 4), "south": numbers(8, 5)}
server = Task(model=Dense)
north = Task(model=Dense, train=TRAIN["north"], test=TEST["north"], classes=3)
south = Task(model=Dense, train=TRAIN["south"], test=TEST["south"], classes=3)
all_sites = Task(model=Dense, train=TRAIN, test=TEST)
