"""A task's whole update, and the local steps of federated methods."""

import runpy
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim

from both_sides import crossed
from manyhands import Processes, RunView, Task, lab, train
from manyhands.optim.optimizers import SGD, AdamW, FromTask
from manyhands.strategies import STRATEGIES, FedAvg
from manyhands.utils.errors import RunError, UserError
from own_loop import DATA, X, Y, assert_same, loop_of_updates, mlp, sgd, specify, stop_after, trained

EXAMPLES = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "local_steps.py"))


def backward(model, optimizer, batch):
    optimizer.zero_grad()
    (loss := F.cross_entropy(model(batch[0]), batch[1])).backward()
    return loss


def usual(model, optimizer, batch):
    loss = backward(model, optimizer, batch)
    optimizer.step()
    return loss.item()


def with_closure(model, optimizer, batch):
    return optimizer.step(lambda: backward(model, optimizer, batch))


def momentum(model):
    return optim.SGD(model.parameters(), 0.05, momentum=0.9)


class Sharp(optim.Optimizer):
    """Wraps an optimizer that has its own state, and assigns to ``data``."""

    def __init__(self, model):
        super().__init__(model.parameters(), {})
        self.base = optim.SGD(self.param_groups, 0.05, momentum=0.9)
        self.param_groups = self.base.param_groups

    def step(self, closure):
        loss, parameters = closure(), self.param_groups[0]["params"]
        norm = torch.cat([one.grad.flatten() for one in parameters]).norm()
        for one in parameters:
            self.state[one]["before"], one.data = one.data.clone(), one.data + 0.5 * one.grad / norm
        closure()
        for one in parameters:
            one.data = self.state[one]["before"]
        self.base.step()
        return loss


def sharp():
    return Task(model=mlp, optimizer=lambda model: Sharp(model), update=with_closure, **DATA)


def gan():
    def update(model, optimizers, batch):
        maker, critic = model
        fake = maker(torch.randn(len(batch), 2))
        for optimizer, criticises in zip(optimizers[::-1], (True, False), strict=True):
            critic.requires_grad_(criticises)
            scores = torch.cat([-critic(batch), critic(fake.detach())]) if criticises else -critic(fake)
            (loss := F.softplus(scores).mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
        return loss

    return Task(
        model=lambda: nn.ModuleList([nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 6)), mlp()]),
        train=X[:48],
        test=X[48:],
        optimizer=lambda model: [optim.Adam(part.parameters(), 0.01) for part in model],
        update=update,
        test_step=lambda model, batch: F.softplus(-model[1](batch)).mean(),
    )


def private():
    opacus = pytest.importorskip("opacus")
    options = {"noise_multiplier": 0.5, "max_grad_norm": 1.0, "expected_batch_size": 8}
    return Task(
        model=lambda: opacus.GradSampleModule(mlp()),
        optimizer=lambda model: opacus.optimizers.DPOptimizer(momentum(model), **options),
        update=usual,
        **DATA,
    )


def second_order():
    def optimizer(model):
        return optim.LBFGS(model.parameters(), 0.05, max_iter=2, history_size=3)

    return Task(model=mlp, optimizer=optimizer, update=with_closure, **DATA)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "way"), crossed([gan, sharp, private, second_order], ["single", "local-sgd", "fedavg"])
)
def test_an_update_is_that_of_a_plain_loop_also_after_a_stop(make, way, tmp_path):
    task = make()
    with pytest.raises(KeyboardInterrupt):
        train(specify(way), task=task, out=tmp_path, observer=stop_after(2))
    assert_same(trained(specify(way), task, tmp_path), loop_of_updates(specify(way), task), 2e-4)
    assert RunView.read(tmp_path).history[-1]["samples"] == 96


@pytest.mark.slow
def test_an_update_on_real_processes(tmp_path):
    found = trained(specify("fedavg", cluster=Processes()), gan(), tmp_path)
    assert_same(found, loop_of_updates(specify("fedavg"), gan()))


def normed():
    return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 3))


GRADIENTS = {"all-reduce", "data-parallel", "parameter-server", "peer-gradients", "demo", "fedsgd", "post-local-sgd"}


@pytest.mark.usefixtures("one_task")
@pytest.mark.fast_cases("all-reduce")
@pytest.mark.parametrize("name", [name for name, kind in STRATEGIES.items() if not kind.algorithm])
def test_every_strategy_takes_the_usual_update_like_its_own_step_or_refuses_it(name, tmp_path):
    task = Task(model=normed, optimizer=momentum, update=usual, **DATA)
    options = {"fedbuff": ":buffer=2", "fedprox": ":mu=1"}.get(name, "")
    specification = specify(name + options)
    if name in {*GRADIENTS, "zero", "pipeline", "tensor-parallel"}:
        with pytest.raises(UserError, match=f"{name} exchanges gradients, but update="):
            lab.prepare(specification, task)
        return
    wanted = trained(specification, replace(task, update=None), tmp_path / "own step")
    assert_same(trained(specification, task, tmp_path / "update"), wanted)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({}, {"optimizer": AdamW(clip_norm=0.1)}),
        ({}, {"precision": "bf16"}),
        (
            {"optimizer": momentum, "scheduler": optim.lr_scheduler.CosineAnnealingLR},
            {"optimizer": FromTask(clip_norm=0.1), "lr": 0.3, "warm_up": 1},
        ),
    ],
)
def test_an_update_follows_the_options_of_the_run(fields, options, tmp_path):
    task, specification = Task(model=mlp, **fields, **DATA), specify("all-reduce", workers=1, **options)
    wanted = trained(specification, task, tmp_path / "own step")
    assert_same(trained(specification, replace(task, update=usual), tmp_path / "update"), wanted)


@pytest.mark.slow
@pytest.mark.both_sides
def test_an_average_of_the_weights_follows_each_step(tmp_path):
    def update(model, optimizer, batch):
        loss = usual(model[0], optimizer, batch)
        for own, average in zip(model[0].parameters(), model[1].parameters(), strict=True):
            average.lerp_(own.detach(), 0.2)
        return loss

    task = Task(
        model=lambda: nn.ModuleList([net := mlp(), deepcopy(net).requires_grad_(False)]),
        optimizer=sgd,
        update=update,
        test_step=lambda model, batch: F.cross_entropy(model[1](batch[0]), batch[1]),
        **DATA,
    )
    assert_same(trained(specify("fedavg"), task, tmp_path), loop_of_updates(specify("fedavg"), task))


@pytest.mark.slow
@pytest.mark.far_side
def test_two_passes_count_twice_on_the_simulated_clock():
    tasks = Task(model=mlp, update=usual, **DATA), sharp()
    one, two = (lab.prepare(specify(), task).task.profile.passes.typical.cost.forward_flops for task in tasks)
    assert two == 2 * one > 0


BYTES = {"train": (X.byte(), Y), "test": (X.byte(), Y)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "options", "message"),
    [
        ({"update": lambda model, optimizer, batch: None}, {}, "update must return the loss"),
        ({"update": lambda model, batch: None}, {}, "update of .* takes 2 positional arguments"),
        ({"update": 3}, {}, "update= must be a function"),
        ({}, {"accumulate": 2}, "replace --accumulate"),
        ({"optimizer": sgd}, {"optimizer": AdamW()}, "remove --optimizer adamw"),
        (BYTES, {}, "scale_inputs=True"),
        (
            {"model": lambda: nn.ModuleList([mlp()]), "update": lambda net, *rest: usual(net[0], *rest)},
            {},
            "test_step=",
        ),
    ],
)
def test_what_an_update_cannot_do_is_refused(fields, options, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(**options), Task(**{"model": mlp, "update": usual, **DATA, **fields}))


@pytest.mark.slow
def test_opacus_without_an_update_is_told_to_use_one():
    with pytest.raises(UserError, match=r"DPOptimizer cannot take a step.*update="):
        lab.prepare(specify(), replace(private(), update=None))


def federated(strategy, **options):
    return replace(specify("fedavg", **options), strategy=strategy)


@pytest.mark.slow
@pytest.mark.parametrize("method", [EXAMPLES["FedSAM"](rho=0), EXAMPLES["Distilling"](strength=0)])
def test_a_method_that_changes_nothing_is_fedavg(method, tmp_path):
    task, optimizer = Task(model=lambda: mlp().insert(1, nn.BatchNorm1d(8)), **DATA), SGD(momentum=0.9)
    wanted = trained(specify("fedavg", optimizer=optimizer), task, tmp_path / "fedavg")
    assert_same(trained(federated(method, optimizer=optimizer), task, tmp_path / "own"), wanted)
    own, baseline = (RunView.read(tmp_path / name).history[-1] for name in ("own", "fedavg"))
    assert (own["epoch"], own["train_loss"]) == pytest.approx((2, baseline["train_loss"]))
    assert own["seconds"] > baseline["seconds"]


@pytest.mark.slow
@pytest.mark.far_side
def test_fedsam_is_fedavg_with_a_sharpness_aware_optimizer(tmp_path):
    found = trained(federated(EXAMPLES["FedSAM"](rho=0.5)), Task(model=mlp, optimizer=momentum, **DATA), tmp_path)
    assert_same(found, loop_of_updates(specify("fedavg"), sharp()))


@pytest.mark.slow
def test_distillation_is_that_of_a_plain_loop(tmp_path):
    def update(model, optimizer, batch):
        teacher = vars(optimizer).setdefault("teacher", deepcopy(model))
        backward(model, optimizer, batch)
        (4 * F.cross_entropy(model(batch[0]) / 2, (teacher(batch[0]).detach() / 2).softmax(1))).backward()
        optimizer.step()

    task = Task(model=mlp, optimizer=momentum, **DATA)
    found = trained(federated(EXAMPLES["Distilling"]()), task, tmp_path)
    assert_same(found, loop_of_updates(specify("fedavg"), task, update))


@dataclass(frozen=True, kw_only=True)
class Tiring(FedAvg):
    def local_loss(self, model, batch, local):
        local.kept["steps"] = local.kept.get("steps", torch.zeros(())) + 1
        assert (local.kept["steps"] - 1) // 3 == local.number
        return super().local_loss(model, batch, local) / local.kept["steps"]


@pytest.mark.slow
def test_checkpoints_have_what_a_hook_keeps(tmp_path):
    task, specification = Task(model=mlp, **DATA), federated(Tiring())
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path / "stopped", observer=stop_after(2))
    assert_same(*(trained(specification, task, tmp_path / name) for name in ("stopped", "whole")), 0)


@dataclass(frozen=True, kw_only=True)
class Looping(FedAvg):
    async def client(self, node, received):
        node.weights = received[0]
        for batch in self.batches(node):
            await self.local_step(node, batch)
        return (node.weights - received[0],)

    async def local_step(self, node, batch):
        node.step(await node.gradient(batch))


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [momentum, sgd])
def test_an_own_loop_keeps_its_momentum_with_a_warning(optimizer, tmp_path, capsys):
    task = Task(model=mlp, optimizer=optimizer, **DATA)
    assert_same(trained(federated(Looping()), task, tmp_path), loop_of_updates(specify("local-sgd"), task, usual))
    assert capsys.readouterr().err.count("define local_step") == (optimizer is momentum)


@pytest.mark.slow
def test_an_own_loop_that_counts_samples_twice_gets_a_warning(tmp_path, capsys):
    class Twice(Looping):
        async def local_step(self, node, batch):
            node.step(await node.gradient(batch) + await node.gradient(batch))

    train(federated(Twice()), task=Task(model=mlp, **DATA), out=tmp_path)
    assert capsys.readouterr().err.count("count the samples of a batch again") == 1


@pytest.mark.slow
def test_a_hook_with_other_parameters_is_refused():
    class Short(FedAvg):
        def local_loss(self, model, batch):
            return model(batch[0]).sum()

    with pytest.raises(UserError, match=r"local_loss of Short must take \(self, model, batch, local\)"):
        lab.prepare(federated(Short()), Task(model=mlp, **DATA))


@pytest.mark.slow
def test_a_strategy_cannot_bypass_an_update(tmp_path):
    with pytest.raises(RunError, match=r"asks for a gradient, but the task has update="):
        train(federated(Looping()), task=sharp(), out=tmp_path)
    with pytest.raises(UserError, match="which would replace update="):
        lab.prepare(federated(Tiring()), sharp())


@pytest.mark.slow
def test_a_method_can_have_its_own_members_with_the_names_of_hooks(tmp_path, capsys):
    @dataclass(frozen=True, kw_only=True)
    class Own(FedAvg):
        local_passes: int = 5

        def local_step(self, model, start):
            return model - start

        async def client(self, node, received):
            await FedAvg.client(self, node, received)
            return (self.local_step(node.weights, received[0]),)

    runs = [train(federated(one()), task=Task(model=mlp, **DATA), out=tmp_path / one.__name__) for one in (Own, FedAvg)]
    own, baseline = (RunView.read(run).history[-1] for run in runs)
    assert (own["seconds"], own["test_loss"]) == pytest.approx((baseline["seconds"], baseline["test_loss"]), rel=0.01)
    assert "or the run does not call it" in capsys.readouterr().err


@pytest.mark.slow
def test_a_hook_is_never_skipped_in_silence(tmp_path, capsys):
    class Renamed(FedAvg):
        def local_loss(self, net, batch):
            return net(batch[0]).sum()

    class Bypassing(Tiring):
        async def client(self, node, received):
            return (-0.1 * await node.gradient(node.next_batch()),)

    with pytest.raises(UserError, match="local_loss of Renamed must take"):
        lab.prepare(federated(Renamed()), Task(model=mlp, **DATA))
    train(federated(Bypassing()), task=Task(model=mlp, **DATA), out=tmp_path)
    assert "only node.train uses local_loss" in capsys.readouterr().err


class Heavy(optim.Optimizer):
    """Has its momentum in a list."""

    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": 0.05})
        self.speeds = [torch.zeros_like(one) for one in model.parameters()]

    def step(self):
        for one, speed in zip(self.param_groups[0]["params"], self.speeds, strict=True):
            one.data -= 0.05 * speed.mul_(0.9).add_(one.grad)


@pytest.mark.slow
def test_workers_do_not_share_the_lists_of_an_optimizer(tmp_path):
    task, specification = Task(model=mlp, optimizer=lambda net: Heavy(net), update=usual, **DATA), specify("local-sgd")
    assert_same(trained(specification, task, tmp_path), loop_of_updates(specification, task))
    assert "checkpoints lack 'speeds' of Heavy" in RunView.read(tmp_path).record["warnings"][0]


def counting():
    steps = 0

    def update(model, optimizer, batch):
        nonlocal steps
        steps += 1
        return (usual if steps % 5 else backward)(model, optimizer, batch)

    return Task(model=mlp, update=update, **DATA)


@pytest.mark.slow
@pytest.mark.parametrize("make", [counting, gan, sharp, private])
def test_an_update_with_state_of_its_own_gets_a_warning(make):
    notes = lab.prepare(specify(), make()).task.notes
    assert any("keep state outside" in note for note in notes) == (make is counting)
