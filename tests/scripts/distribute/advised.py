"""A script that is right by default, and into which a test puts one mistake, or the advice of its error."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import torch
from torch import nn

from manyhands import Strategy, distribute
from manyhands.clusters.processes.peers import Ending
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.shards import is_sharded

from .loops import RANK, batch

STEPS = 4


def network():
    return nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3))


class Lookup(nn.Embedding):
    def __init__(self, *, sparse):
        super().__init__(6, 3, sparse=sparse)

    def forward(self, x):
        return super().forward(x.argmax(1))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1)


def loss_of(net, number, rank=RANK):
    return net(batch(number, rank)[0]).square().mean()


def nothing(_):
    pass


def train(script):
    script.loss().backward()
    script.optimizer.step()


def accumulate(*, syncs, backward=lambda script, loss: loss.backward(), calls_run=True):
    """A step of two passes, each with half of the loss. ``syncs``: whether the first is outside of no_sync."""

    def step(script):
        net = script.run.model if calls_run else script.model
        with nullcontext() if syncs else script.run.no_sync():
            backward(script, script.loss(net) / 2)
        backward(script, script.loss(net) / 2)
        script.optimizer.step()

    return step


def announce(script, loss):
    script.run.backward(loss)


@dataclass(kw_only=True)
class Script:
    """It saves at each of its ``stops``, and starts again from there. The functions of a part get the script."""

    folder: Path
    strategy: Strategy | str = "all-reduce"
    options: dict = field(default_factory=dict)
    stops: tuple[int, ...] = (2, STEPS)
    network: Callable = network
    wrap: Callable = lambda model: model
    """before the optimizer is made"""
    optimize: Callable = sgd
    state: dict = field(default_factory=dict)
    """for run.save and run.load"""
    prepare: Callable = nothing
    """before distribute"""
    load: Callable = lambda script: script.run.load(script.folder, dict(script.state))
    step: Callable = train
    save: Callable = lambda script: script.run.save(script.folder, script.state)

    def loss(self, net=None):
        return loss_of(net or self.run.model, self.number)

    def distribute(self):
        self.run = distribute(self.model, self.optimizer, self.strategy, **self.options)

    def weights(self):
        """Run it, and return those at its end."""
        for first, stop in pairwise((0, *self.stops)):
            self.first = first
            torch.manual_seed(0)
            self.model = self.wrap(self.network())
            self.optimizer = self.optimize(self.model)
            self.prepare(self)
            self.distribute()
            self.load(self)
            for number in range(first, stop):
                self.number = number
                self.optimizer.zero_grad()
                self.step(self)
            self.save(self)
            self.run.finish()
        return flat(self.model)

    def plain_weights(self, ranks=1):
        """Those of a loop without manyhands, on the batches of all ranks."""
        torch.manual_seed(0)
        optimizer = self.optimize(model := self.network())
        for number in range(STEPS):

            def closure(number=number):
                optimizer.zero_grad()
                loss = sum(loss_of(model, number, rank) for rank in range(ranks)) / ranks
                loss.backward()
                return loss

            optimizer.step(closure)
        return flat(model)


def end_job():
    """As the end of a script does after an error, but the process and the other ranks go on."""
    if job := ScriptJob.current:
        job.end(Ending("the test is over"), stops_others=False)


def flat(model):
    return torch.cat([(one.full_tensor() if is_sharded(one) else one).detach().flatten() for one in model.parameters()])
