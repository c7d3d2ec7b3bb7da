"""Compressed gradients under `distribute`, where DDP's result needs more than their mean."""

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import manyhands
from ddp_scripts import listening
from hosts import OWN_LOOP, LivingHosts, on_hosts, own_rank

pytestmark = [pytest.mark.slow, pytest.mark.unix]
STEPS = 12


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts"), OWN_LOOP) as living:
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


@pytest.mark.parametrize("compression", ["powersgd:2", "int8", "top-k:0.05", "sign", "bf16", "eden:2"])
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
