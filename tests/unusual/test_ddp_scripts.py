"""Right DDP scripts with unusual habits. Each gets the weights that PyTorch's class gives it, and no warning."""

from copy import deepcopy
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing import assert_close

import manyhands
from ddp_scripts import listening
from hosts import LivingHosts, own_rank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in import choosing as drop_in_choosing
from manyhands.scripts.drop_in import snapshots
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.strategies.auto import choose

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, STEPS = "all-reduce:compression=eden:4", 26
HABITS = {}


def habit(function):
    HABITS[function.__name__] = function
    return function


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 16))


def loss_of(net):
    inputs = torch.randn(8, 64)
    return (net(inputs) - inputs[:, :16]).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


@torch.no_grad()
def move(model, offsets, sign=1):
    for parameter, offset in zip(model.parameters(), offsets, strict=True):
        parameter.add_(offset, alpha=sign)


def noisy_pass(model, net):
    noise = [0.01 * torch.randn_like(parameter) for parameter in model.parameters()]
    move(model, noise)
    loss_of(net).backward()
    move(model, noise, -1)


# Each habit takes the model and its wrapper, and returns a function for one step.


@habit
def weight_noise_from_the_first_pass(model, net):
    optimizer = sgd(model)
    return lambda: (optimizer.zero_grad(), noisy_pass(model, net), optimizer.step())


@habit
def weight_noise_with_accumulation(model, net):
    optimizer = sgd(model)

    def step():
        optimizer.zero_grad()
        with net.no_sync():
            noisy_pass(model, net)
        noisy_pass(model, net)
        optimizer.step()

    return step


@habit
def sharpness_aware(model, net):
    optimizer = sgd(model)

    def step():
        optimizer.zero_grad()
        with net.no_sync():
            loss_of(net).backward()
        offsets = [0.5 * parameter.grad for parameter in model.parameters()]
        move(model, offsets)
        optimizer.zero_grad()
        loss_of(net).backward()
        move(model, offsets, -1)
        optimizer.step()

    return step


@habit
def each_rank_updates_a_part_and_sends_it(model, net):
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters[own_rank() :: 2], [0.1, 0.05][own_rank()])

    def step():
        model.zero_grad()
        loss_of(net).backward()
        optimizer.step()
        for number, parameter in enumerate(parameters):
            dist.broadcast(parameter.data, number % 2)

    return step


@habit
def only_the_first_rank_updates(model, net):
    optimizer = sgd(model)

    def step():
        optimizer.zero_grad()
        loss_of(net).backward()
        if own_rank() == 0:
            optimizer.step()
        for parameter in model.parameters():
            dist.broadcast(parameter.data, 0)

    return step


@habit
def sharded_optimizer_with_noise(model, net):
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    return lambda: (optimizer.zero_grad(), noisy_pass(model, net), optimizer.step())


@habit
def an_optimizer_for_each_layer_in_turns(model, net):
    optimizers = [sgd(model[0]), sgd(model[2])]

    def step():
        model.zero_grad()
        noisy_pass(model, net)
        optimizers.reverse()
        optimizers[0].step()

    return step


@habit
def update_by_hand_with_noise(model, net):
    def step():
        model.zero_grad()
        noisy_pass(model, net)
        move(model, [0.1 * parameter.grad for parameter in model.parameters()], -1)

    return step


@habit
def compiled_optimizer(model, net):
    optimizer = sgd(model)
    update = torch.compile(optimizer.step, backend="eager")
    return lambda: (optimizer.zero_grad(), loss_of(net).backward(), update())


@habit
def first_rank_tries_the_model_alone(model, net):
    if own_rank() == 0:
        net(torch.zeros(1, 64))
    dist.barrier()
    optimizer = sgd(model)
    return lambda: (optimizer.zero_grad(), loss_of(net).backward(), optimizer.step())


@habit
def all_resume_and_the_first_rank_tries_the_model_alone(model, net):
    model.load_state_dict({name: 0.5 * weights for name, weights in model.state_dict().items()})
    with patch.object(snapshots, "PATIENCE", 0.1):
        return first_rank_tries_the_model_alone(model, net)


def train(name, strategy):
    """Return the last weights, and the lines of manyhands. Without a strategy, PyTorch's class trains."""
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(1e7, 0, 1e-3)).start()
    wrap = partial(manyhands.DistributedDataParallel, strategy=strategy)
    model, said = new_model(), listening()
    step = HABITS[name](model, wrap(model) if strategy else nn.parallel.DistributedDataParallel(model))
    torch.manual_seed(own_rank())
    for _ in range(STEPS):
        step()
    return nn.utils.parameters_to_vector(model.parameters()).detach(), ended(said)


def ended(said):
    for training in DropInTraining.running.copy():  # as at the end of a script
        training.end()
    return said()


def train_in_all_ways(name):
    return {strategy: train(name, strategy) for strategy in (None, "all-reduce", EDEN)}


@pytest.mark.parametrize("name", HABITS)
def test_a_habit_gets_ddps_weights_and_no_warning(name, hosts, tmp_path):
    first, second = hosts.call(tmp_path, train_in_all_ways, name)
    for rank in (first, second):
        assert_close(rank["all-reduce"][0], rank[None][0], rtol=0, atol=0)
        assert "DDP would have sent" in rank[EDEN][1]
        assert not [words for words in ("differ", "snapshot", "uncompressed") if words in str(rank)]
    assert first[EDEN][0].dist(second[EDEN][0]) < 1e-5
    progress = first[None][0].dist(nn.utils.parameters_to_vector(new_model().parameters()))
    assert first[EDEN][0].dist(first[None][0]) < 0.2 * progress


def train_on_a_very_slow_link(name):
    """Return the weights, and the lines of manyhands. The times of the trial are stated."""
    stated = {"step_seconds": 0.05, "alone_seconds": None, "overlap_seconds": 0, "compression_seconds": 0}
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(1e3, 0, 20)).start()
    for module in (choosing, drop_in_choosing):
        patch.object(module, "choose", lambda conditions: choose(replace(conditions, **stated))).start()
    model, said = new_model(), listening()
    step = HABITS[name](model, manyhands.DistributedDataParallel(model))
    torch.manual_seed(own_rank())
    for _ in range(STEPS):
        step()
    return nn.utils.parameters_to_vector(model.parameters()).detach(), ended(said)


@pytest.mark.parametrize("name", ["sharpness_aware", "weight_noise_from_the_first_pass"])
def test_auto_keeps_one_set_of_weights_for_a_script_that_disturbs_them(name, hosts, tmp_path):
    (first, said), (second, _) = hosts.call(tmp_path, train_on_a_very_slow_link, name)
    assert first.dist(second) < 1e-5
    assert 'auto chose "all-reduce:compression=eden' in said


# ---- buffers


class Shifted(nn.Module):
    """Has a frozen batch norm beside one that trains, and a table that the script may change."""

    def __init__(self, has_table):
        super().__init__()
        self.norm, self.layers = nn.BatchNorm1d(64).eval(), new_model()
        self.training_norm = nn.BatchNorm1d(64)
        self.register_buffer("shift", torch.zeros(64) if has_table else None)
        self.seen = []

    def forward(self, inputs):
        self.seen.append(deepcopy(list(self.buffers())))
        inputs = self.training_norm(inputs)
        return self.layers(self.norm(inputs if self.shift is None else inputs + self.shift))


def buffers_in_passes(strategy, has_table, changing_rank):
    model = Shifted(has_table)
    wrap = partial(manyhands.DistributedDataParallel, strategy=strategy)
    net, optimizer = wrap(model) if strategy else nn.parallel.DistributedDataParallel(model), sgd(model)
    for step in range(12):
        if step in (7, 10) and own_rank() == changing_rank:
            next(model.buffers()).add_(1)
        optimizer.zero_grad()
        loss_of(net).backward()
        optimizer.step()
    return model.seen


@pytest.mark.parametrize("changing_rank", [0, 1])
@pytest.mark.parametrize("has_table", [True, False])
def test_a_pass_sees_the_buffers_that_ddp_would_give_it(has_table, changing_rank, hosts, tmp_path):
    expected = hosts.call(tmp_path, buffers_in_passes, None, has_table, changing_rank)
    for strategy in (EDEN, "auto"):
        assert_close(hosts.call(tmp_path, buffers_in_passes, strategy, has_table, changing_rank), expected)


# ---- advice


def accumulate(static_graph):
    model, said = new_model(), listening()
    net, optimizer = manyhands.DistributedDataParallel(model, strategy=EDEN, static_graph=static_graph), sgd(model)
    for _ in range(4):
        optimizer.zero_grad()
        loss_of(net).backward()
        loss_of(net).backward()
        optimizer.step()
    return ended(said)


@pytest.mark.parametrize("static_graph", [False, True])
def test_no_sync_is_advised_only_where_pytorch_allows_it(static_graph, hosts, tmp_path):
    said, _ = hosts.call(tmp_path, accumulate, static_graph)
    assert ("no_sync()" in said) != static_graph
