"""Random models of the parts that people use give the weights of a plain loop."""

import random
from copy import deepcopy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from both_sides import crossed, far
from manyhands import Processes, RunView, Task
from manyhands.optim.optimizers import SGD, AdamW
from own_loop import DATA, WAYS, X, Y, assert_same, own_loop, specify, trained

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("whole_trial")]

WIDTH = 6


def dense():
    return nn.Linear(WIDTH, WIDTH)


class Assigned(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.mean = 0.8 * self.mean + 0.2 * x.detach().mean(0)
        return x - self.mean


class Counted(nn.Module):
    """Fades in with a whole number, and updates a scale only in every third step."""

    def __init__(self):
        super().__init__()
        self.layer = dense()
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("scale", torch.ones(()))

    def forward(self, x):
        if self.training:
            self.steps += 1
            if self.steps % 3 == 0:
                self.scale.data.lerp_(x.detach().abs().mean(), 0.1)
        return x + (self.steps / 10).clamp(max=1) * self.layer(x) * self.scale.clone()


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mask", torch.tensor([0.0] * (WIDTH - 1) + [-torch.inf]))

    def forward(self, x):
        return x + (x + self.mask).softmax(1)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = dense(), dense()
        self.second.weight = self.first.weight

    def forward(self, x):
        return x + self.second(self.first(x).tanh())


class Noisy(nn.Module):
    def forward(self, x):
        return F.dropout(x, 0.2, self.training) + 0.1 * self.training * torch.randn_like(x)


class Branching(nn.Module):
    """One of two layers gets no gradient in a step, and a third one never does."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList([dense(), dense(), dense()])

    def forward(self, x):
        return x + self.layers[int(x[0, 0] > x[0, 1])](x)


class Teacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = dense()
        self.teacher = deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if self.training:
            for old, new in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                old.data = 0.9 * old.data + 0.1 * new.data
        return self.student(x) + self.teacher(x)


class StaysFrozen(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.norm = dense().requires_grad_(False), nn.BatchNorm1d(WIDTH)

    def train(self, mode=True):
        super().train(mode)
        self.norm.eval()
        return self

    def forward(self, x):
        return self.norm(self.layer(x))


class Recomputed(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(dense(), nn.Dropout(0.1))

    def forward(self, x):
        return checkpoint(self.layers, x, use_reentrant=True) if x.requires_grad else self.layers(x)


def normed():
    return nn.Sequential(nn.BatchNorm1d(WIDTH, momentum=None)).eval()  # as a pretrained part, which still trains


PARTS = [Assigned, Counted, Masked, Tied, Noisy, Branching, Teacher, StaysFrozen, Recomputed, normed, nn.Dropout]
OPTIMIZERS = [
    (SGD(momentum=0.9, weight_decay=0.1), partial(torch.optim.SGD, lr=0.02, momentum=0.9, weight_decay=0.1)),
    (AdamW(weight_decay=0.5, epsilon=1e-3), partial(torch.optim.AdamW, lr=0.02, weight_decay=0.5, eps=1e-3)),
    (None, partial(torch.optim.RMSprop, lr=0.02, momentum=0.5, weight_decay=0.1, eps=0.1)),
]


def of_parts(parts):
    return nn.Sequential(dense(), *(part() for part in parts), nn.Linear(WIDTH, 3))


def compare(parts, way, number, folder, **options):
    built_in, of_torch = OPTIMIZERS[number]
    build, optimizer = partial(of_parts, parts), lambda model: of_torch(model.parameters())
    task = Task(model=build, optimizer=built_in or optimizer, **DATA)
    found = trained(specify(way, lr=0.02, **options), task, folder)
    assert_same(found, own_loop(specify(way, lr=0.02), task, build, optimizer=optimizer), 1e-4)
    saved = build().eval()
    saved.load_state_dict(found)
    reported = RunView.read(folder).history[-1]["test_loss"]
    assert reported == pytest.approx(F.cross_entropy(saved(X[48:]), Y[48:]).item(), rel=1e-5)


@pytest.mark.parametrize(("group", "way"), crossed(range(len(OPTIMIZERS)), WAYS, each=3))
def test_a_model_of_some_parts(group, way, tmp_path):
    """Each part and each optimizer meets each way."""
    compare(PARTS[group::3], way, (group + WAYS.index(way)) % len(OPTIMIZERS), tmp_path / "run")


@pytest.mark.parametrize(("seed", "way"), crossed(range(3), WAYS))
def test_a_random_model(seed, way, tmp_path):
    compare(random.Random(seed).sample(PARTS, 4), way, seed, tmp_path / "run")


@pytest.mark.parametrize(
    ("way", "parts"),
    [("all-reduce", PARTS[:8]), ("fedavg", PARTS), far("all-reduce", PARTS)],
)
def test_on_real_processes(way, parts, tmp_path):
    compare(parts, way, 1, tmp_path / "run", cluster=Processes())
