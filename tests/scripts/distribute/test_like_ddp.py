"""What works under DDP gives its weights here, or else is named because the workers' weights differ."""

from contextlib import nullcontext
from copy import deepcopy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from schedulefree import AdamWScheduleFree
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from hosts import on_hosts, own_rank
from manyhands import distribute
from own_loop_by_hand import average

pytestmark = [pytest.mark.slow, pytest.mark.unix]
sgd = partial(torch.optim.SGD, lr=0.1, weight_decay=0.1)


class Blocks(nn.Module):
    """``recomputed(step)`` lists the layers that are in reentrant checkpoints."""

    def __init__(self, recomputed=lambda step: (), *, has_unused=False):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3 + has_unused))
        self.recomputed = recomputed

    def forward(self, x, step):
        for number, layer in enumerate(self.layers[:3]):
            x = checkpoint(layer, x, use_reentrant=True) if number in self.recomputed(step) else layer(x)
        return x.tanh()


class Quantised(Blocks):
    """Stores a constant as text, as bitsandbytes does. It is longer at the second rank."""

    def get_extra_state(self):
        return torch.tensor(list(str(0.1 + own_rank() * 1e-16).encode()), dtype=torch.uint8)


def plain_loss(net, x, step):
    return net(x, step).square().mean()


def cached_loss(net, x, step):
    """Computes the model's gradients only in the backward pass, in passes of its own."""

    def backward(_):
        with torch.enable_grad():
            for part in x.split(2):
                plain_loss(net, part, step).backward()

    loss = torch.zeros((), requires_grad=True)
    loss.register_hook(backward)
    return loss


def trained(model, strategy, *, optimize=sgd, loss=plain_loss, announces=False, **options):
    """Without a strategy, the gradients are averaged by hand."""
    optimizer = optimize(model.parameters())
    set_mode = {mode: getattr(optimizer, mode, lambda: None) for mode in ("train", "eval")}
    run = strategy and distribute(model, optimizer, strategy, **options)
    torch.manual_seed(own_rank())
    for step in range(5):
        set_mode["train"]()
        optimizer.zero_grad()
        value = loss(run.model if run else model, torch.randn(6, 4, requires_grad=True), step)
        run.backward(value) if announces else value.backward()
        if not run:
            average(parameter.grad for parameter in model.parameters() if parameter.grad is not None)
        optimizer.step()
        with run.averaged() if run else nullcontext():
            set_mode["eval"]()
            state = run and run.state_dict()
        if run and step == 3:
            run.load_state_dict(state)
    if run:
        run.finish()
    return parameters_to_vector(model.parameters())


def beside_a_plain_loop():
    dist.init_process_group("gloo")
    cases = {
        "middle layer": (Blocks(lambda step: [1]), {}),
        "all layers": (Blocks(lambda step: [0, 1, 2], has_unused=True), {}),
        "later, at one rank": (Blocks(lambda step: [1] if step == 2 and own_rank() else [], has_unused=True), {}),
        "cached loss": (Blocks(), {"loss": cached_loss}),
        "cached loss with a pooler": (Blocks(has_unused=True), {"loss": cached_loss}),
        "constants as text": (Quantised(), {}),
        "schedule-free": (Blocks(), {"optimize": partial(AdamWScheduleFree, lr=0.1)}),
    }
    ways = {"plain": {}, "announced": {"announces": True}, "one worker": {"ranks_per_worker": 2}}
    ours, by_hand = {}, {}
    for name, (model, options) in cases.items():
        for way, more in ways.items():
            ours[name, way] = trained(deepcopy(model), "all-reduce", **options, **more)
            by_hand[name, way] = trained(deepcopy(model), None, **options)
    return ours, by_hand


def test_all_reduce_equals_a_plain_loop(tmp_path):
    for rank in on_hosts(tmp_path, beside_a_plain_loop):
        assert_close(*rank.result, atol=1e-6, rtol=0)
        assert "manyhands: warning" not in rank.printed


class MasterWeights(torch.optim.SGD):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.inner = torch.optim.SGD([one.detach().double() for one in self.param_groups[0]["params"]])

    def step(self):
        super().step()


class OwnAdam(torch.optim.Adam):
    pass


def with_second_copies():
    trained(Blocks(), "local-sgd:period=2", optimize=OwnAdam)
    trained(Blocks(), "local-sgd:period=2", optimize=MasterWeights)
    trained(Blocks(), "diloco:period=2", optimize=AdamWScheduleFree)


def test_a_second_copy_of_the_weights_is_named(tmp_path):
    printed = on_hosts(tmp_path, with_second_copies)[0].printed
    assert "OwnAdam" not in printed
    assert "warning: MasterWeights keeps" in printed
    assert "error: manyhands cannot train with AdamWScheduleFree" in printed
