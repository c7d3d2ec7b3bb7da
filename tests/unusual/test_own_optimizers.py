"""Local steps that do more with their optimizer than to call its step."""

from dataclasses import dataclass

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LambdaLR, OneCycleLR, ReduceLROnPlateau
from unusual_programs import assert_same_weights, task

from manyhands.strategies import FedAvg, FedProx

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("parent", [FedAvg, FedProx])
@pytest.mark.parametrize("optimizer", [None, lambda model: torch.optim.SGD(model.parameters(), 0.2)])
def test_a_scheduler_of_torch_changes_the_rate(parent, optimizer, train):
    rates = []

    @dataclass(frozen=True, kw_only=True)
    class Scheduled(parent):
        def local_step(self, model, optimizer, batch, local):
            if not local.step:
                optimizer.scheduler = ExponentialLR(optimizer, 0.5)
            rates.append(optimizer.param_groups[0]["lr"])
            loss = super().local_step(model, optimizer, batch, local)
            optimizer.scheduler.step()
            return loss

    @dataclass(frozen=True, kw_only=True)
    class ByHand(parent):
        def local_step(self, model, optimizer, batch, local):
            optimizer.param_groups[0]["lr"] = 0.2 * 0.5**local.step
            return super().local_step(model, optimizer, batch, local)

    own = task(optimizer=optimizer)
    assert_same_weights(*(train(own, strategy=kind(), rounds=2, lr=0.2) for kind in (Scheduled, ByHand)))
    assert {0.2, 0.1, 0.05} <= set(rates)


SCHEDULERS = {
    "cosine": lambda optimizer: CosineAnnealingLR(optimizer, 3),
    "a function": lambda optimizer: LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "one cycle": lambda optimizer: OneCycleLR(optimizer, 0.3, total_steps=9, cycle_momentum=False),
    "plateau": lambda optimizer: ReduceLROnPlateau(optimizer, patience=0),
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_treats_our_optimizer_as_one_of_torch(name, train):
    class Scheduled(FedProx):
        def local_step(self, model, optimizer, batch, local):
            if not local.step:
                optimizer.scheduler = SCHEDULERS[name](optimizer)
            loss = super().local_step(model, optimizer, batch, local)
            optimizer.scheduler.step(*([loss.item()] if name == "plateau" else []))
            return loss

    run = train(strategy=Scheduled(), rounds=1, optimizer="sgd:momentum=0.9", lr=0.2)
    of_torch = task(optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.2, momentum=0.9))
    assert_same_weights(run, train(of_torch, strategy=Scheduled(), rounds=1, lr=0.2))
    assert not run.warnings


class Scaling(FedProx):
    def local_step(self, model, optimizer, batch, local):
        scaler = torch.amp.GradScaler("cpu")
        model.zero_grad()
        scaler.scale(loss := local.task_loss(model, batch)).backward()
        scaler.step(optimizer)
        return loss


class Climbing(FedProx):
    """Visits other weights for a pass, as SAM does, but steps with the gradient of the first ones."""

    def local_step(self, model, optimizer, batch, local):
        model.zero_grad()
        local.task_loss(model, batch).backward()
        offsets = {parameter: 0.05 * parameter.grad for parameter in model.parameters()}
        for sign in (1, -1):
            for parameter, offset in offsets.items():
                parameter.detach().add_(offset, alpha=sign)
            model.zero_grad()
            (loss := local.task_loss(model, batch)).backward()
        optimizer.step()
        return loss


@pytest.mark.parametrize("kind", [Scaling, Climbing])
def test_a_detour_before_the_step_leaves_the_weights_of_the_strategy(kind, train):
    run = train(strategy=kind(mu=1), lr=0.2)
    assert_same_weights(run, train(strategy="fedprox:mu=1", lr=0.2))
    assert not run.warnings


class Subclass(torch.optim.SGD):
    def step(self, closure=None, *, note=""):
        return super().step(closure)


class WithoutInit(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        self.param_groups, self.state, self.defaults = [{"params": list(parameters), "lr": lr}], {}, {"lr": lr}

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter -= self.param_groups[0]["lr"] * parameter.grad


def plain(optimizer, closure):
    loss = closure()
    optimizer.step()
    return loss


def with_a_keyword(optimizer, closure):
    loss = closure()
    optimizer.step(note="of my own")
    return loss


@pytest.mark.parametrize(
    ("kind", "step"),
    [
        (Subclass, plain),
        (Subclass, with_a_keyword),
        (Subclass, lambda optimizer, closure: optimizer.step(closure)),
        (torch.optim.SGD, lambda optimizer, closure: optimizer.step(closure=closure)),
        (WithoutInit, plain),
    ],
)
def test_the_term_of_a_strategy_is_added_once_in_each_step(kind, step, train):
    class Stepping(FedProx):
        def local_step(self, model, optimizer, batch, local):
            assert "step" not in vars(optimizer)

            def closure():
                model.zero_grad()
                (loss := local.task_loss(model, batch)).backward()
                return loss

            return step(optimizer, closure)

    expected = train(task(optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.2)), strategy="fedprox:mu=1")
    own = task(optimizer=lambda model: kind(model.parameters(), 0.2))
    assert_same_weights(train(own, strategy=Stepping(mu=1)), expected)
