"""Each federated method follows its reference with the task's own optimizer, and with a rate that decays by round."""

from dataclasses import replace
from importlib import import_module
from itertools import product
from pathlib import Path

import pytest
import torch
from test_references import UNEQUAL, Case, clouds, difference, network
from torch import nn, optim

from manyhands import Specification, train
from manyhands.strategies import STRATEGIES
from manyhands.strategies.federated import Federated
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

DECAY = 0.8
OPTIMIZERS = {
    "sgd": lambda parameters: optim.SGD(parameters, 0.1),
    "momentum": lambda parameters: optim.SGD(parameters, 0.03, momentum=0.9),
    "adam": lambda parameters: optim.Adam(parameters, 0.01),
    "rmsprop": lambda parameters: optim.RMSprop(parameters, 0.003),
}
METHODS = [name for name, kind in STRATEGIES.items() if issubclass(kind, Federated)]


def normed():
    """Without a bias before the norm: its gradient is only rounding, which Adam would magnify."""
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))


def task_with(optimizer, model=network, **fields):
    return replace(clouds(model), optimizer=lambda model: OPTIMIZERS[optimizer](model.parameters()), **fields)


def decaying(optimizer):
    return optim.lr_scheduler.ExponentialLR(optimizer, DECAY)


def use_in_references(optimizer, monkeypatch):
    """Let the references step with this optimizer of torch, and multiply its rate by `DECAY` after each round."""

    def new_optimizer(problem):
        x = torch.zeros_like(problem.x0, requires_grad=True)
        made = OPTIMIZERS[optimizer]([x])

        def step(start, gradient, lr):
            x.data, x.grad = start.clone(), gradient
            made.param_groups[0]["lr"] = lr
            made.step()
            return x.data

        return step

    settings = OPTIMIZERS[optimizer]([torch.zeros(1, requires_grad=True)]).defaults
    problem = import_module("problem").Problem
    monkeypatch.setattr(problem, "optimizer", new_optimizer)
    monkeypatch.setattr(problem, "lr", lambda _, t: settings["lr"] * DECAY**t)
    return settings


def adaptive_fednova(problem, *, rounds, fraction):
    """The paper's equation 4, in which each step of an adaptive optimizer has the coefficient 1."""
    x, n = problem.x0, problem.start.samples
    for t in range(rounds):
        cohort, direction, effective_steps = problem.cohort(fraction, t), 0, 0
        for i in cohort:
            y, step, batches = x, problem.optimizer(), problem.start.one_pass(i)
            for batch in batches:
                y = step(y, problem.gradient(y, batch), problem.lr(t))
            share = n[i] / sum(n[k] for k in cohort)
            direction += share * (y - x) / len(batches)
            effective_steps += share * len(batches)
        x = x + effective_steps * direction
    return x


DECAYS = ["schedule", "scheduler"]
DIVIDING = ["fednova", "scaffold"]
"""methods that divide by the rate, or by what the optimizer makes of it"""
CASES = list(product(DIVIDING, OPTIMIZERS, DECAYS))
for number, method in enumerate(method for method in METHODS if method not in DIVIDING):
    plain, adaptive = ("sgd", "adam") if number % 2 else ("momentum", "rmsprop")
    first, second = DECAYS if number // 2 % 2 else DECAYS[::-1]
    CASES += [(method, plain, first), (method, adaptive, second)]


@pytest.mark.parametrize(("method", "optimizer", "decay"), CASES)
def test_a_method_follows_its_reference(method, optimizer, decay, tmp_path: Path, monkeypatch):
    settings = use_in_references(optimizer, monkeypatch)
    strategy, run, fields = f"{method}:fraction=0.75", UNEQUAL | {"optimizer": None, "lr": None, "epochs": None}, {}
    if decay == "schedule":
        run |= {"schedule": f"exponential:{DECAY}"}
    else:
        fields = {"scheduler": decaying, "scheduler_interval": "epoch"}
    if method == "fednova" and optimizer in ("adam", "rmsprop"):
        monkeypatch.setattr("fednova.fednova", adaptive_fednova)
    if method == "fednova" and optimizer == "sgd":
        strategy += ",mu=0.5"  # its distance depends on the rate of the round
    task = task_with(optimizer, normed if method == "fedbn" else network, **fields)
    case = Case(strategy, run | {"rounds": 4}, task=lambda: task)
    assert difference(case, tmp_path / "run", momentum=settings.get("momentum")) <= 2e-5


def test_scaffold_follows_its_reference_with_an_update_of_the_task(tmp_path: Path, monkeypatch):
    def update(model, optimizer, batch):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
        loss.backward()
        optimizer.step()
        return loss

    use_in_references("adam", monkeypatch)
    run = UNEQUAL | {"optimizer": None, "lr": None, "schedule": f"exponential:{DECAY}"}
    assert difference(Case("scaffold", run, task=lambda: task_with("adam", update=update)), tmp_path / "run") <= 2e-5


@pytest.mark.parametrize("method", ["scaffold", "slow-momentum"])
def test_a_rate_may_decay_below_the_range_of_float32(method, tmp_path: Path):
    specification = Specification(strategy=method, workers=2, epochs=6, optimizer="sgd", schedule="exponential:1e-12")
    history = train(specification, task=clouds(), out=tmp_path).history
    assert history[-1]["test_loss"] == pytest.approx(history[2]["test_loss"])


def test_fednova_refuses_a_rate_that_changes_within_a_round(tmp_path: Path):
    with pytest.raises(UserError, match='changes it after each step: give the task scheduler_interval="epoch"'):
        train(Specification(strategy="fednova"), task=task_with("sgd", scheduler=decaying), out=tmp_path / "run")
