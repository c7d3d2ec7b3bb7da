"""Right loops for `distribute` with unusual habits. Each gets the weights that PyTorch's DDP gives it, and no alarm."""

from contextlib import ExitStack
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing import assert_close

import manyhands
from ddp_scripts import listening
from hosts import LIBRARIES, LivingHosts, on_hosts, own_rank

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, STEPS = "all-reduce:compression=eden:4", 13
ALARMS = ("differ", "snapshot", "uncompressed", "wrong")
LOOPS = {}


def loop(function):
    """A loop takes a model, and a function that starts the run with an optimizer and returns the wrapped model."""
    LOOPS[function.__name__] = function
    return function


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


def new_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 16))
    torch.manual_seed(100 + own_rank())
    return model


def loss_of(net, dtype=torch.float32):
    inputs = torch.randn(8, 64).to(dtype)
    return (net(inputs) - inputs[:, :16]).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


@torch.no_grad()
def move(model, offsets, sign=1):
    for parameter, offset in zip(model.parameters(), offsets, strict=True):
        parameter.add_(offset, alpha=sign)


def noisy_pass(model, net, backward=torch.Tensor.backward):
    move(model, noise := [0.01 * torch.randn_like(parameter) for parameter in model.parameters()])
    loss = loss_of(net)
    backward(loss)
    move(model, noise, -1)
    return loss


def fit(optimizer, backward):
    for _ in range(STEPS):
        optimizer.zero_grad()
        backward()
        optimizer.step()


@loop
def weight_noise_from_the_first_pass(model, start):
    net = start(optimizer := sgd(model))
    fit(optimizer, lambda: noisy_pass(model, net))


@loop
def weight_noise_in_a_closure(model, start):
    net = start(optimizer := sgd(model))
    for _ in range(STEPS):
        optimizer.zero_grad()
        optimizer.step(lambda: noisy_pass(model, net))


@loop
def sharpness_aware(model, start):
    net = start(optimizer := sgd(model))

    def backward():
        with net.no_sync():
            loss_of(net).backward()
        move(model, offsets := [0.5 * parameter.grad for parameter in model.parameters()])
        optimizer.zero_grad()
        loss_of(net).backward()
        move(model, offsets, -1)

    fit(optimizer, backward)


@loop
def sharded_optimizer(model, start):
    net = start(optimizer := ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1))
    fit(optimizer, lambda: loss_of(net).backward())


@loop
def bfloat16(model, start):
    net = start(optimizer := sgd(model.bfloat16()))
    fit(optimizer, lambda: loss_of(net, torch.bfloat16).backward())


@loop
def accumulation_without_no_sync(model, start):
    net = start(optimizer := sgd(model))
    fit(optimizer, lambda: [(loss_of(net) / 2).backward() for _ in range(2)])


@loop
def scaler_that_overflows_at_one_rank(model, start):
    net = start(optimizer := sgd(model), scaler=(scaler := torch.amp.GradScaler("cpu")))
    for step in range(STEPS):
        optimizer.zero_grad()
        scaler.scale(loss_of(net) * (torch.inf if step in (0, 2, 5) and own_rank() == 1 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()


@loop
def resumes_late_and_rolls_back(model, start):
    net, saved = start(optimizer := sgd(model)), deepcopy(model.state_dict())
    model.load_state_dict({name: 0.5 * weights for name, weights in saved.items()})
    for step in range(STEPS):
        if step == 5:
            model.load_state_dict(saved)
        optimizer.zero_grad()
        loss_of(net).backward()
        optimizer.step()


def train(name, strategy):
    """Return the last weights, and the lines of manyhands. Without a strategy, PyTorch's DDP trains."""
    model, said = new_model(), listening()
    with ExitStack() as running:

        def start(optimizer, **options):
            if not strategy:
                return nn.parallel.DistributedDataParallel(model)
            return running.enter_context(manyhands.distribute(model, optimizer, strategy, steps=STEPS, **options)).model

        LOOPS[name](model, start)
    return nn.utils.parameters_to_vector(model.parameters()).detach().float(), said()


def train_in_all_ways(name):
    return {strategy: train(name, strategy) for strategy in (None, "all-reduce", EDEN)}


@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_gets_ddps_weights_and_no_alarm(name, hosts, tmp_path):
    for rank in hosts.call(tmp_path, train_in_all_ways, name):
        assert not [words for words in ALARMS if words in str(rank)], [said for _, said in rank.values()]
        assert_close(rank["all-reduce"][0], rank[None][0], rtol=0, atol=1e-6)
        assert rank[EDEN][0].dist(rank[None][0]) < 0.05 * rank[None][0].norm()


def train_with_accelerate():
    from manyhands.integrations.accelerate import Accelerator

    model, said = new_model(), listening()
    accelerator = Accelerator(strategy="all-reduce", steps=STEPS, cpu=True)
    net, optimizer = accelerator.prepare(model, sgd(model))
    torch.manual_seed(100 + own_rank())
    fit(optimizer, lambda: noisy_pass(model, net, accelerator.backward))
    accelerator.run.finish()
    lines = said()
    expected, _ = train("weight_noise_from_the_first_pass", None)
    return nn.utils.parameters_to_vector(model.parameters()).detach(), expected, lines


@pytest.mark.needs("lightning", "peft")
def test_so_does_weight_noise_with_accelerate(tmp_path):
    for rank in on_hosts(tmp_path, train_with_accelerate, imported=LIBRARIES):
        weights, expected, said = rank.result
        assert not [words for words in ALARMS if words in said], said
        assert_close(weights, expected, rtol=0, atol=1e-6)


def train_locally_with_noise(strategy):
    model, said = new_model(), listening()
    with manyhands.distribute(model, optimizer := sgd(model), strategy, steps=STEPS) as run:
        fit(optimizer, lambda: noisy_pass(model, run.model))
    return nn.utils.parameters_to_vector(model.parameters()).detach(), said()


@pytest.mark.parametrize("strategy", ["local-sgd:period=4", "gossip"])
def test_noise_in_the_first_pass_is_no_other_start(strategy, hosts, tmp_path):
    (first, said), (second, _) = hosts.call(tmp_path, train_locally_with_noise, strategy)
    assert first.equal(second)
    assert "begin with different" not in said


def train_sharded():
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("hosts", "shards"))
    results = {None: train("sharded_optimizer", None)}
    for strategy in ("all-reduce", EDEN):
        model, said = fully_shard(new_model(), mesh=mesh["shards"]), listening()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with manyhands.distribute(model, optimizer, strategy, steps=STEPS, ranks_per_worker=2) as run:
            fit(optimizer, lambda net=run.model: loss_of(net).backward())
        results[strategy] = torch.cat([part.detach().full_tensor().flatten() for part in model.parameters()]), said()
    return results


def test_so_does_a_sharded_model(tmp_path):
    for rank in on_hosts(tmp_path, train_sharded, per_host=2):
        assert not [words for words in ALARMS if words in str(rank.result)]
        assert_close(rank.result["all-reduce"][0], rank.result[None][0], rtol=0, atol=1e-6)
        assert rank.result[EDEN][0].dist(rank.result[None][0]) < 0.05 * rank.result[None][0].norm()
