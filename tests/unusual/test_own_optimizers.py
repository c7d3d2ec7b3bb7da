"""Local steps that do more with their optimizer than to call its step."""

from dataclasses import dataclass

import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR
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
