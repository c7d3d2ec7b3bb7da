"""Makes a sequence of a script's calls twice: with nothing but torch, and with manyhands on two ranks.

As a program, this file is one rank. It reads a case from each line of its input, and writes what it has seen.
"""

import json
import os
import sys
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, field
from math import inf
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import manyhands
from manyhands.clusters.processes import heartbeat, peers

PERIOD, SENT, RANKS = 2, 5, (0, 1)
COMPRESSED = f"all-reduce:compression=top-k:{SENT}"
STRATEGIES = ("all-reduce", COMPRESSED, f"local-sgd:period={PERIOD}", f"diloco:period={PERIOD}")


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


class Replica:
    """What each rank has, with or without manyhands."""

    def __init__(self, rank, *, scales):
        self.rank, self.model = rank, network(0)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=scales)

    def loss(self, net, batch, overflowing):
        inputs = torch.randn(4, 3, generator=torch.Generator().manual_seed(2 * batch + self.rank))
        factor = inf if self.rank in overflowing else 1.0
        return self.scaler.scale((net(inputs) - 1).square().mean() * factor)

    def step(self):
        self.scaler.scale(torch.zeros(()))  # a scaler that has only been loaded cannot step yet
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()

    @property
    def weights(self):
        return parameters_to_vector(self.model.parameters()).detach()

    @property
    def gradients(self):
        return [parameter.grad for parameter in self.model.parameters()]


@dataclass
class PlainState:
    replicas: list
    anchor: torch.Tensor
    velocity: torch.Tensor
    residuals: list
    steps: int = 0
    passes: list = field(default_factory=list)
    """for each backward pass of this step, whether it was outside of no_sync"""

    def copy(self):
        twin = deepcopy(self)
        for replica, original in zip(twin.replicas, self.replicas, strict=True):
            for parameter, gradient in zip(replica.model.parameters(), deepcopy(original.gradients), strict=True):
                parameter.grad = gradient
        return twin


class PlainLoop:
    """Both ranks in one process. They exchange nothing until they step."""

    def __init__(self, strategy, *, scales):
        replicas = [Replica(rank, scales=scales) for rank in RANKS]
        first = replicas[0].weights
        self.strategy, self.state = strategy, PlainState(replicas, first, first * 0, [first * 0, first * 0])
        self.seen, self.checkpoints = [], {}
        self.scales, self.has_just_resumed = scales, False

    def can(self, name):
        """Whether a script could make this call now."""
        needs = {
            "step": self.state.passes and not self._only_one_rank_would_step(),
            "load_weights": not self.has_just_resumed,  # that is refused, as the mistake of scripts written for DDP
            "load_state_dict": "state_dict" in self.checkpoints,
            "load": "save" in self.checkpoints,
        }
        return bool(needs.get(name, True))

    def _only_one_rank_would_step(self):
        """With a gradient that was never averaged. Only that rank could be told of the mistake."""
        are_finite = {bool(parameters_to_vector(one.gradients).isfinite().all()) for one in self.state.replicas}
        return self.strategy.startswith("all-reduce") and not any(self.state.passes[-1:]) and len(are_finite) > 1

    def possible_refusal(self, name):
        """The words of the only error with which manyhands may answer this call; None if it must make the call."""
        passes, exchanges_gradients = self.state.passes, self.strategy.startswith("all-reduce")
        if name in ("step", "backward") and self.strategy == COMPRESSED and self.has_just_resumed and any(passes):
            return "must repeat that step"
        if name == "step" and exchanges_gradients and not passes[-1]:
            return "must exchange the gradients before optimizer.step()"
        if name == "backward" and self.strategy == COMPRESSED and any(passes):
            return "has exchanged this step's gradient already"
        if name in ("save", "state_dict") and self.scales and passes[-1:] == [True] and not exchanges_gradients:
            return "cannot be saved between a backward pass and its step"
        return None

    def backward(self, batch, syncs, is_announced, overflowing):
        self.state.passes.append(syncs)
        self.has_just_resumed = False
        for replica in self.state.replicas:
            replica.loss(replica.model, batch, overflowing).backward()

    def step(self):
        state = self.state
        if self.strategy.startswith("all-reduce"):
            self._average_gradients()
        for replica in state.replicas:
            replica.step()
        state.steps, state.passes = state.steps + 1, []
        if "period" in self.strategy and state.steps % PERIOD == 0:
            self._set_weights(self._outer_step() if "diloco" in self.strategy else self._mean())

    def _average_gradients(self):
        state = self.state
        scale = state.replicas[0].scaler.get_scale()
        sent = [parameters_to_vector(replica.gradients) / scale for replica in state.replicas]
        if self.strategy == COMPRESSED and sum(sent).isfinite().all():
            for rank in RANKS:
                wanted = sent[rank] + state.residuals[rank]
                state.residuals[rank] = wanted.index_fill(0, wanted.abs().topk(SENT).indices, 0)
                sent[rank] = wanted - state.residuals[rank]
        for replica in state.replicas:
            vector_to_parameters(sum(sent) / 2 * scale, replica.gradients)

    def _outer_step(self):
        state = self.state
        progress = state.anchor - self._mean()
        state.velocity = 0.9 * state.velocity + progress
        return state.anchor - 0.7 * (0.9 * state.velocity + progress)

    def _mean(self):
        return sum(replica.weights for replica in self.state.replicas) / 2

    def _set_weights(self, weights):
        self.state.anchor = weights
        for replica in self.state.replicas:
            vector_to_parameters(weights.clone(), replica.model.parameters())

    def drop(self):
        self.state.passes = []
        for replica in self.state.replicas:
            replica.optimizer.zero_grad()

    def averaged(self):
        self.seen.append(self._mean().tolist())

    finish = averaged

    def load_weights(self, seed):
        self._set_weights(parameters_to_vector(network(seed).parameters()).detach())

    def state_dict(self):
        self.checkpoints["state_dict"] = self.state.copy()

    def save(self):
        self.checkpoints["save"] = self.state.copy()

    def load_state_dict(self, restarts):
        self.state, self.has_just_resumed = self.checkpoints["state_dict"].copy(), True

    def load(self, restarts):
        self.state, self.has_just_resumed = self.checkpoints["save"].copy(), True


class Script:
    """One rank with manyhands. It has the calls of `PlainLoop`."""

    def __init__(self, strategy, folder, *, scales):
        self.strategy, self.folder, self.scales, self.seen = strategy, folder, scales, []
        self._start()

    def _start(self):
        self.replica = replica = Replica(dist.get_rank(), scales=self.scales)
        self.run = manyhands.distribute(replica.model, replica.optimizer, self.strategy, scaler=replica.scaler)

    def backward(self, batch, syncs, is_announced, overflowing):
        with nullcontext() if syncs else self.run.no_sync():
            loss = self.replica.loss(self.run.model, batch, overflowing)
            self.run.backward(loss) if is_announced else loss.backward()

    def step(self):
        self.replica.step()

    def drop(self):
        self.replica.optimizer.zero_grad()

    def averaged(self):
        with self.run.averaged():
            self.seen.append(self.replica.weights.tolist())

    def finish(self):
        self.run.finish()
        self.seen.append(self.replica.weights.tolist())

    def load_weights(self, seed):
        self.replica.model.load_state_dict(network(seed).state_dict())

    def state_dict(self):
        self.saved = self.run.state_dict()

    def save(self):
        self.run.save(self.folder)

    def load_state_dict(self, restarts):
        self._restart(restarts)
        self.run.load_state_dict(self.saved)

    def load(self, restarts):
        self._restart(restarts)
        self.run.load(self.folder)

    def _restart(self, is_wanted):
        if is_wanted:
            self.run.finish()
            self._start()


def outcome(strategy, scales, calls, folder):
    """The weights that the script has seen, and the place and the text of a refusal."""
    script = Script(strategy, folder, scales=scales)
    for place, (name, *arguments) in enumerate(calls):
        try:
            getattr(script, name)(*arguments)
        except manyhands.UserError as error:
            script.run.finish()
            return script.seen, (place, str(error))
    return script.seen, None


if __name__ == "__main__":
    os.fsync = lambda file: None
    heartbeat.period = peers.period = lambda timeout: peers.NAP  # heartbeats tell a rank that another has gone on
    dist.init_process_group("gloo")
    for number, line in enumerate(sys.stdin):
        print(json.dumps(outcome(*json.loads(line), Path(str(number)))), flush=True)
