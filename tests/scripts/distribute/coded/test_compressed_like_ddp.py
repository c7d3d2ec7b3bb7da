"""Compressed gradients and ``auto``, where DDP's result needs more than the mean of the gradients."""

from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import manyhands
from ddp_scripts import listening
from hosts import LivingHosts, on_hosts, own_rank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.training import DropInTraining

pytestmark = [pytest.mark.slow, pytest.mark.unix]
STEPS, EDEN = 12, "all-reduce:compression=eden:2"
COMPRESSIONS = ["powersgd:2", "int8", "top-k:0.05", "sign", "bf16", "eden:2"]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


class Heads(nn.Module):
    """Nobody uses the first head, all use the second for a while, and only the second rank uses the third."""

    def __init__(self):
        super().__init__()
        self.body, self.heads = nn.Linear(8, 32), nn.ModuleList(nn.Linear(32, 8) for _ in range(4))

    def forward(self, inputs, step):
        used = [False, step < STEPS // 2, own_rank() == 1, True]
        return sum(head(self.body(inputs).tanh()) for head, is_used in zip(self.heads, used, strict=True) if is_used)


def train_heads(compression, ranks_per_worker=1):
    """Return the weights of the heads at first, at half time and at the end."""
    torch.manual_seed(0)
    model, seen = Heads(), []
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
    strategy = f"all-reduce:compression={compression}"
    with manyhands.distribute(model, optimizer, strategy, ranks_per_worker=ranks_per_worker) as run:
        torch.manual_seed(own_rank())
        for step in range(STEPS + 1):
            if step % (STEPS // 2) == 0:
                seen.append(torch.stack([head.weight.detach().clone() for head in model.heads]))
            optimizer.zero_grad()
            inputs = torch.randn(16, 8)
            (run.model(inputs, step) - inputs).square().mean().backward()
            optimizer.step()
    return seen


def check_heads(ranks):
    first, half, last = ranks[0]
    assert_close(ranks[1:], ranks[:1] * (len(ranks) - 1), rtol=0, atol=0)
    assert [before.equal(after) for before, after in zip(first, half, strict=True)] == [True, False, False, False]
    assert [before.equal(after) for before, after in zip(half, last, strict=True)] == [True, True, False, False]


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_a_head_that_no_worker_uses_stays_as_it_is(compression, hosts, tmp_path):
    check_heads(hosts.call(tmp_path, train_heads, compression))


def test_so_it_does_in_workers_of_two_ranks(tmp_path):
    check_heads([rank.result for rank in on_hosts(tmp_path, train_heads, "top-k:0.05", 2, per_host=2)])


def train_with_lbfgs(strategy):
    torch.manual_seed(0)
    model, said = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64)), listening()
    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3, tolerance_change=0)
    inputs = torch.randn(2, 32, 64)[own_rank()]
    run = strategy and manyhands.distribute(model, optimizer, strategy)
    net = run.model if run else nn.parallel.DistributedDataParallel(model)

    def closure():
        optimizer.zero_grad()
        (loss := (net(inputs) - inputs).square().mean()).backward()
        return loss

    for _ in range(3):
        optimizer.step(closure)
    if run:
        run.finish()
    return model.state_dict(), said()


@pytest.mark.parametrize("compression", ["eden:2", "top-k:0.05"])
def test_lbfgs_gets_the_weights_of_ddp(compression, hosts, tmp_path):
    (expected, _), _ = hosts.call(tmp_path, train_with_lbfgs, None)
    for weights, said in hosts.call(tmp_path, train_with_lbfgs, f"all-reduce:compression={compression}"):
        assert_close(weights, expected)
        assert "trains with LBFGS" in said


# ---- pruning


def train_with_a_late_mask(way, strategy, ranks):
    """Return the last weights, and what was said. These ``ranks`` prune the first layer in step 9."""
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(1e6, 0, 1)).start()
    torch.manual_seed(0)
    model, said = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64)), listening()
    optimizer, weight, run = torch.optim.SGD(model.parameters(), 0.1), model[0].weight, None
    if way == "distribute":
        net = (run := manyhands.distribute(model, optimizer, strategy)).model
    else:
        net = manyhands.DistributedDataParallel(model, strategy=strategy)
    torch.manual_seed(own_rank())
    for step in range(STEPS):
        if step == 8:
            weight.data.tril_()
            if own_rank() in ranks:
                weight.register_hook(torch.tril)
        optimizer.zero_grad()
        inputs = torch.randn(16, 64)
        (net(inputs) - inputs).square().mean().backward()
        optimizer.step()
    run.finish() if run else DropInTraining.running[-1].end()
    return weight.detach(), said()


@pytest.mark.parametrize(
    ("way", "strategy"),
    [("distribute", EDEN), ("distribute", f"{EDEN},reduce=slices"), ("wrapper", EDEN), ("wrapper", "auto")],
)
def test_weights_that_are_pruned_late_stay_zero(way, strategy, hosts, tmp_path):
    (first, said), (second, _) = hosts.call(tmp_path, train_with_a_late_mask, way, strategy, [0, 1])
    assert first.equal(second)
    assert not first.triu(1).any()
    assert strategy != "auto" or "eden" in said
    assert "hook" not in said


@pytest.mark.parametrize(("way", "rank"), [("distribute", 0), ("wrapper", 1)])
def test_a_late_hook_at_one_rank_does_no_harm(way, rank, hosts, tmp_path):
    (first, said), (second, _) = hosts.call(tmp_path, train_with_a_late_mask, way, EDEN, [rank])
    assert first.equal(second)
    assert "hook" not in said


def test_pruning_stops_a_strategy_whose_eden_has_no_masks(tmp_path):
    for rank in on_hosts(tmp_path, train_with_a_late_mask, "distribute", "diloco:period=2,compression=eden:2", [0, 1]):
        assert rank.status == 1
        assert "eden adds noise to their zeros" in rank.printed


# ---- second copies of the weights


class Lookahead(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner, self.steps = inner, 0

    @torch.no_grad()
    def step(self):
        self.inner.step()
        self.steps += 1
        for parameter in self.param_groups[0]["params"] if self.steps % 3 == 0 else ():
            parameter.copy_(self.state[parameter].setdefault("slow", parameter.clone()).lerp_(parameter, 0.5))


class Averaging(torch.optim.SGD):
    """Keeps the mean of its weights after each step, and those before it. Neither returns into the model."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["before"], state["steps"] = parameter.clone(), state.get("steps", 0) + 1
            parameter -= 0.1 * parameter.grad
            state.setdefault("mean", parameter.clone()).lerp_(parameter, 1 / state["steps"])


class Remembering(torch.optim.SGD):
    """Keeps the weights after each step, which never return into the model."""

    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["previous"] = parameter.detach().clone()


def train_with_a_copy(strategy, given="Lookahead"):
    """Return the last weights, and the last strategy. ``given``: the optimizer that the run gets."""
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(10, 0, 100)).start()
    torch.manual_seed(0)
    model = nn.Linear(8, 8)  # so small that eden sends it exactly
    inner = torch.optim.SGD(model.parameters(), 0.1)
    harmless = {"Averaging": Averaging, "Remembering": Remembering}.get(given)
    optimizer = harmless(model.parameters()) if harmless else Lookahead(inner)
    run = strategy and manyhands.distribute(model, inner if given == "inner" else optimizer, strategy)
    net = run.model if run else nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(own_rank())
    for _ in range(2 * STEPS):
        optimizer.zero_grad()
        net(torch.randn(16, 8)).square().mean().backward()
        optimizer.step()
    if run:
        run.finish()
    return model.state_dict(), run and run.strategy.name


@pytest.mark.parametrize("given", ["Lookahead", "inner"])
def test_with_auto_lookahead_gets_the_weights_of_ddp(given, hosts, tmp_path):
    (expected, _), _ = hosts.call(tmp_path, train_with_a_copy, None)
    for weights, name in hosts.call(tmp_path, train_with_a_copy, "auto", given):
        assert name == "all-reduce"
        assert_close(weights, expected)


def test_lookahead_stops_a_strategy_whose_exchanges_it_undoes(tmp_path):
    first, _ = on_hosts(tmp_path, train_with_a_copy, "local-sgd:period=4")
    assert first.status == 1
    assert "error: Lookahead keeps a second copy of the weights" in first.printed


@pytest.mark.parametrize("given", ["Averaging", "Remembering"])
def test_copies_that_never_return_into_the_model_stop_nothing(given, hosts, tmp_path):
    (first, _), (second, _) = hosts.call(tmp_path, train_with_a_copy, "local-sgd:period=4", given)
    assert_close(first, second, rtol=0, atol=0)


# ---- tasks


class WithOldHead(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.old_head, self.head = nn.Linear(8, 32), nn.Linear(32, 32), nn.Linear(32, 2)

    def forward(self, inputs):
        return self.head(self.body(inputs).tanh())


@pytest.mark.parametrize("strategy", [*(f"all-reduce:compression={name}" for name in COMPRESSIONS), "demo"])
def test_the_unused_head_of_a_task_stays_as_it_is(strategy, tmp_path):
    model, inputs = WithOldHead(), torch.randn(64, 8)
    samples = inputs, (inputs[:, 0] > 0).long()

    def optimizer(model):
        return torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)

    task = manyhands.Task(model=model, train=samples, test=samples, optimizer=optimizer)
    specification = manyhands.Specification(strategy=strategy, workers=2, epochs=2, batch_size=8)
    manyhands.train(specification, task=task, out=tmp_path / "run")
    trained = load_file(tmp_path / "run/model.safetensors")
    assert trained["old_head.weight"].equal(model.old_head.weight)
    assert not trained["head.weight"].equal(model.head.weight)
