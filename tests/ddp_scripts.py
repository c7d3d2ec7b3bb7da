"""The pieces of the small scripts that test `manyhands.DistributedDataParallel`."""

import logging
from contextlib import nullcontext
from copy import deepcopy
from itertools import count
from logging.handlers import BufferingHandler

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as TorchDdp
from torch.testing import assert_close

import manyhands
from hosts import own_rank
from manyhands.scripts.distribute.auto.link_follower import LinkFollower

STREAMING = "streaming-sgd"


def network(*, has_statistics=True):
    """Each rank has its own seed, also for the batches that follow."""
    torch.manual_seed(own_rank())
    return nn.Sequential(nn.Linear(8, 32), *[nn.BatchNorm1d(32)] * has_statistics, nn.Tanh(), nn.Linear(32, 1))


def wrap(model, strategy=STREAMING, **options):
    """Without a strategy, PyTorch's class."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    if strategy is None:
        return TorchDdp(model, **options)
    return manyhands.DistributedDataParallel(model, strategy=strategy, **options)


def loss_of(net, samples=None):
    samples = torch.randn(16, 8) if samples is None else samples
    outputs = net(samples.to(next(net.parameters()).dtype))
    return (getattr(outputs, "guess", outputs).float() - samples[:, :2].sum(1, keepdim=True)).square().mean()


def held_out_loss(model):
    with torch.no_grad():
        return float(loss_of(deepcopy(model).eval(), torch.randn(256, 8, generator=torch.Generator().manual_seed(9))))


def bits(model):
    return torch.cat([tensor.detach().double().flatten() for tensor in model.state_dict().values()])


def adam(model):
    return torch.optim.Adam(model.parameters(), 0.02)


def step(net, optimizer):
    optimizer.zero_grad()
    loss_of(net).backward()
    optimizer.step()


def listening():
    logging.getLogger("manyhands").addHandler(handler := BufferingHandler(1000))
    return lambda: "\n".join(record.getMessage() for record in handler.buffer)


def follower_with_slow_steps(*arguments, clock, **options):
    """By its clock, each step takes five seconds, so it measures the link at its first meeting."""
    return LinkFollower(*arguments, clock=count(step=5).__next__, **options)


def needs_torch(feature, strategy):
    model, said = network(), listening()
    if feature == "share their memory":
        model[1].bias.data = model[0].bias.data
    if feature == "quantization":
        model[0].qconfig = torch.ao.quantization.get_default_qat_qconfig("x86")
        torch.ao.quantization.prepare_qat(model, inplace=True)
    net = wrap(model, strategy)
    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, 1) if feature == "LBFGS" else adam(model)
    if feature == "communication hook":
        net.register_comm_hook(None, allreduce_hook)
    with net.join() if feature == "join()" else nullcontext():
        for _ in range(3 + own_rank() * (feature == "join()")):
            optimizer.step(lambda: (optimizer.zero_grad(), (loss := loss_of(net)).backward(), loss)[-1])
    return bits(model), said()


def assert_same_bits(first, *others):
    for other in others:
        assert_close(other, first, atol=0, rtol=0)
