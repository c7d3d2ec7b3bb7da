"""Right DDP scripts with unusual models, optimizers and starts. Each gets PyTorch's weights, and no warning."""

from copy import deepcopy
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

import manyhands
from ddp_scripts import listening
from hosts import LivingHosts, on_hosts, own_rank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.training import DropInTraining

pytestmark = [pytest.mark.slow, pytest.mark.unix]
EDEN, STEPS = "all-reduce:compression=eden:4", 13
ALARMS = ("differ", "snapshot", "uncompressed", "wrong", "did nothing")
SCRIPTS = {}


def script(function):
    """A script takes a function that wraps a model, and returns what it has trained."""
    SCRIPTS[function.__name__] = function
    return function


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


def new_model(*middle, outputs=16, seed=0):
    """All ranks get the same weights, and then draw their own samples."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(64, 64), *middle, nn.Tanh(), nn.Linear(64, outputs))
    torch.manual_seed(100 + own_rank())
    return model


def loss_of(net):
    inputs = torch.randn(8, 64).to(next(net.parameters()).dtype)
    return (net(inputs) - inputs[:, :16]).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def fit(net, optimizer=None, loss_of=loss_of, steps=STEPS):
    optimizer = optimizer or sgd(net)
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(net).backward()
        optimizer.step()
    return net


@torch.no_grad()
def move(model, offsets, sign=1):
    for parameter, offset in zip(model.parameters(), offsets, strict=True):
        parameter.add_(offset, alpha=sign)


def fit_with_noise(net):
    optimizer = sgd(net)
    for _ in range(STEPS):
        optimizer.zero_grad()
        move(net, noise := [0.01 * torch.randn_like(parameter) for parameter in net.parameters()])
        loss_of(net).backward()
        move(net, noise, -1)
        optimizer.step()
    return net


# ---- several models


@script
def adversarial_models_with_a_gradient_penalty(wrap):
    generator, critic = wrap(new_model(outputs=64)), wrap(new_model(outputs=1, seed=1))
    of_generator, of_critic = sgd(generator), sgd(critic)
    for step in range(STEPS):
        real, fake = torch.randn(8, 64).requires_grad_(), generator(torch.randn(8, 64))
        scores = critic(torch.cat([real, fake.detach()]))
        (slope,) = torch.autograd.grad(scores.sum(), real, create_graph=True)
        of_critic.zero_grad()
        ((scores[:8] - 1).square().mean() + scores[8:].square().mean() + 0.01 * slope.square().sum()).backward()
        of_critic.step()
        if step % 2:
            of_generator.zero_grad()
            (critic(fake) - 1).square().mean().backward()
            of_generator.step()
    return nn.ModuleList([generator, critic])


@script
def moving_averages_as_teachers(wrap):
    net = wrap(new_model())
    average, copy = AveragedModel(net.module, multi_avg_fn=get_ema_multi_avg_fn(0.9)), deepcopy(net.module)

    def taught_loss(net):
        average.update_parameters(net.module)
        copy.load_state_dict(average.module.state_dict())
        inputs = torch.randn(8, 64)
        return (net(inputs) - copy(inputs).detach() - inputs[:, :16]).square().mean()

    return nn.ModuleList([fit(net, loss_of=taught_loss), average])


# ---- precision


@script
def scaler_that_overflows_at_one_rank(wrap):
    net, scaler = wrap(new_model()), torch.amp.GradScaler("cpu")
    optimizer = sgd(net)
    for step in range(STEPS):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = loss_of(net) * (torch.inf if step in (0, 1, 5) and own_rank() == 1 else 1)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    return net


@script
def bfloat16_with_master_weights(wrap):
    net = wrap(new_model().bfloat16())
    master = deepcopy(net.module).float()
    optimizer = sgd(master)
    for _ in range(STEPS):
        net.zero_grad()
        loss_of(net).backward()
        for wide, narrow in zip(master.parameters(), net.parameters(), strict=True):
            wide.grad = narrow.grad.float()
        optimizer.step()
        net.module.load_state_dict(master.state_dict())
    return master


@script
def float64(wrap):
    return fit(wrap(new_model().double()))


# ---- optimizers


def lbfgs(wrap):
    net, inputs = wrap(new_model()), torch.randn(32, 64)
    optimizer = torch.optim.LBFGS(net.parameters(), 0.1, max_iter=3, tolerance_change=0)

    def closure():
        optimizer.zero_grad()
        (loss := (net(inputs) - inputs[:, :16]).square().mean()).backward()
        return loss

    for _ in range(4):
        optimizer.step(closure)
    return net


class Lookahead(torch.optim.Optimizer):
    """As most published wrappers, it does not call the constructor of its base."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.defaults, self.steps = inner, inner.param_groups, inner.defaults, 0
        self.slow = {parameter: parameter.detach().clone() for parameter in inner.param_groups[0]["params"]}

    def zero_grad(self):
        self.inner.zero_grad()

    def step(self):
        self.inner.step()
        self.steps += 1
        for fast, slow in self.slow.items() if self.steps % 2 == 0 else ():
            fast.data.copy_(slow.lerp_(fast.data, 0.5))


@script
def lookahead(wrap):
    net = wrap(new_model())
    return fit(net, Lookahead(sgd(net)))


@script
def first_rank_evaluates_other_weights_after_each_step(wrap):
    """As with a schedule-free optimizer, or a moving average that is swapped in."""
    net = wrap(new_model())
    optimizer = sgd(net)
    for _ in range(STEPS):
        fit(net, optimizer, steps=1)
        if own_rank() == 0:
            kept = deepcopy(net.state_dict())
            net.load_state_dict({name: 0.5 * weights for name, weights in kept.items()})
            loss_of(net.module)
            net.load_state_dict(kept)
    return net


@script
def settings_that_differ_and_do_not_matter(wrap):
    net = wrap(new_model())
    return fit(net, torch.optim.SGD([{"params": net.parameters(), "rank": own_rank(), "names": {}}], torch.tensor(0.1)))


@script
def accumulation_without_no_sync(wrap):
    net = wrap(new_model())
    optimizer = sgd(net)
    for _ in range(5):
        optimizer.zero_grad(set_to_none=False)
        for _ in range(3):
            (loss_of(net) / 3).backward()
        optimizer.step()
    return net


# ---- loading after wrapping


@script
def all_resume_and_add_noise(wrap):
    net = wrap(new_model())
    net.module.load_state_dict(new_model(seed=1).state_dict())
    return fit_with_noise(net)


@script
def first_rank_resumes_and_sends_its_weights_and_all_add_noise(wrap):
    net, saved = wrap(new_model()), new_model(seed=1).state_dict()
    if own_rank() == 0:
        net.module.load_state_dict(saved)
    for parameter in net.parameters():
        dist.broadcast(parameter.data, 0)
    return fit_with_noise(net)


@script
def each_rank_resumes_with_its_own_statistics(wrap):
    net, saved = wrap(new_model(nn.BatchNorm1d(64))), new_model(nn.BatchNorm1d(64), seed=1)
    loss_of(saved)
    net.module.load_state_dict(saved.state_dict())
    return fit(net)


@script
def first_rank_loads_a_layer_and_all_add_noise(wrap):
    net = wrap(new_model())
    if own_rank() == 0:
        net.module[0].load_state_dict(deepcopy(net.module[0].state_dict()))
    return fit_with_noise(net)


def train_with_noise_in_the_update():
    net = manyhands.DistributedDataParallel(new_model(), strategy="all-reduce")
    optimizer = sgd(net)
    for _ in range(STEPS):
        move(net, noise := [0.01 * torch.randn_like(parameter) for parameter in net.parameters()])
        fit(net, optimizer, steps=1)
        move(net, noise, -1)
    DropInTraining.running[-1].end()
    return nn.utils.parameters_to_vector(net.parameters()).detach()


def test_noise_that_stays_on_during_the_update_stops_nothing(hosts, tmp_path):
    first, second = hosts.call(tmp_path, train_with_noise_in_the_update)
    assert first.dist(second) < 1e-5


def train_with_lbfgs():
    said, ends = listening(), []
    for wrap in (partial(manyhands.DistributedDataParallel, strategy=EDEN), nn.parallel.DistributedDataParallel):
        ends.append(nn.utils.parameters_to_vector(lbfgs(wrap).parameters()).detach())
    return *ends, said()


def test_lbfgs_gets_exact_gradients_although_eden_is_named(hosts, tmp_path):
    for ours, of_ddp, said in hosts.call(tmp_path, train_with_lbfgs):
        assert_close(ours, of_ddp, rtol=0, atol=0)
        assert "trains with LBFGS" in said


# ---- models


@script
def embedding_whose_rows_each_rank_shortens(wrap):
    """The ranks have other rows from the start, and keep them. They train the same dense layers all the same."""
    model = new_model()
    model.insert(0, nn.Embedding(50, 64, max_norm=1))
    net = wrap(model)
    model[0](torch.tensor(own_rank()))
    fit(net, loss_of=lambda net: (net(torch.randint(50, (8,))) - 1).square().mean())
    return model[1:]


class Tables(nn.Module):
    """Has buffers of many kinds."""

    def __init__(self):
        super().__init__()
        self.register_buffer("positions", torch.arange(64).expand(1, -1))
        self.register_buffer("turns", torch.polar(torch.ones(64), torch.arange(64.0)), persistent=False)
        self.register_buffer("mask", torch.ones(3, 3, dtype=torch.bool).tril().T)
        self.register_buffer("nothing", torch.empty(0))
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, inputs):
        self.calls += 1
        return inputs * self.turns.real + self.positions / 64 / self.calls


@script
def buffers_of_many_kinds(wrap):
    return fit(wrap(new_model(Tables())))


@script
def spectral_norm(wrap):
    torch.manual_seed(0)
    return fit(wrap(new_model(nn.utils.parametrizations.spectral_norm(nn.Linear(64, 64)))))


class Experts(nn.Module):
    """Returns the outputs of its layers, and others that no parameter has touched."""

    def __init__(self):
        super().__init__()
        self.layers = new_model()

    def forward(self, inputs):
        return self.layers(inputs), 2 * inputs[:, :16]


@script
def a_loss_that_reaches_no_parameter_at_one_rank(wrap):
    steps = iter(range(STEPS))

    def loss_of_either(net):
        inputs = torch.randn(8, 64).requires_grad_()
        learned, plain = net(inputs)
        is_idle = next(steps) in (1, 5) and own_rank() == 1
        return ((plain if is_idle else learned) - inputs[:, :16]).square().mean()

    return fit(wrap(Experts(), find_unused_parameters=True), loss_of=loss_of_either)


@script
def a_loss_of_zero_at_one_rank(wrap):
    return fit(wrap(new_model()), loss_of=lambda net: loss_of(net) * (own_rank() == 0))


def train(name, strategy):
    """Return the last weights, and the lines of manyhands. Without a strategy, PyTorch's class trains."""
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(1e7, 0, 1e-3)).start()
    said, wrap = listening(), partial(manyhands.DistributedDataParallel, strategy=strategy)
    model = SCRIPTS[name](wrap if strategy else nn.parallel.DistributedDataParallel)
    for training in DropInTraining.running.copy():  # as at the end of a script
        training.end()
    return nn.utils.parameters_to_vector(model.parameters()).detach(), said()


def train_in_all_ways(*names):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return [{strategy: train(name, strategy) for strategy in (None, "all-reduce", EDEN)} for name in names]


def check(ranks):
    for rank in ranks:
        assert_close(rank["all-reduce"][0], rank[None][0], rtol=0, atol=0)
        assert not [words for words in ALARMS if words in str(rank)]
        assert rank[EDEN][0].dist(ranks[0][EDEN][0]) < 1e-5
        assert rank[EDEN][0].dist(rank[None][0]) < 0.05 * rank[None][0].norm()
    assert "DDP would have sent" in ranks[0][EDEN][1]


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_gets_ddps_weights_and_no_warning(name, hosts, tmp_path):
    check([results for (results,) in hosts.call(tmp_path, train_in_all_ways, name)])


@pytest.mark.parametrize(
    ("disks", "per_host", "names"),
    [
        pytest.param("abc", 1, ["adversarial_models_with_a_gradient_penalty"], id="abc-1"),
        pytest.param("ab", 2, ["scaler_that_overflows_at_one_rank", "all_resume_and_add_noise"], id="ab-2"),
    ],
)
def test_so_it_does_on_more_ranks(disks, per_host, names, tmp_path):
    ranks = on_hosts(tmp_path, train_in_all_ways, *names, disks=disks, per_host=per_host)
    for results in zip(*(rank.result for rank in ranks), strict=True):
        check(results)
