"""Seeded scripts that combine loaders, losses and habits. Each runs with PyTorch's DDP, and then with ``--balance``.

All run in one set of processes. The last half of the hosts is three times slower, on a clock that only samples advance.
"""

import atexit
import logging
import random
import threading
import time
from collections import deque
from contextlib import contextmanager, nullcontext
from functools import cache
from itertools import chain, count, cycle, islice
from logging.handlers import BufferingHandler
from queue import Queue
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

from hosts import on_hosts, own_rank
from manyhands.scripts.drop_in.balance.collectives import Collectives
from manyhands.scripts.drop_in.replacement import balance_batches
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.scripts.drop_in.wrapper import DistributedDataParallel, TorchDataParallel
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

BATCH, FULL_BATCHES, EPOCHS, FEW = 16, 17, 2, 3
DATA = torch.randn(2000, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)

# True for those that --balance must divide to the end. Any other may also step aside.
LOADERS = dict.fromkeys(["plain", "drop_last", "new each epoch", "reads ahead", "in threes", "thread", "endless"], True)
LOADERS |= dict.fromkeys(["cycle", "list", "two at once", "own sampler"], False)
LOSSES = dict.fromkeys(["mean", "two views", "time first", "list of samples", "two passes", "checkpointed"], True)
LOSSES |= dict.fromkeys(["penalty", "two models"], True)
LOSSES |= dict.fromkeys(["total count", "async count", "functional count", "count in subgroup", "gathered"], False)
LOSSES |= dict.fromkeys(["neighbour", "own samples too", "joined with own samples", "cut in two"], False)
HABITS = dict.fromkeys(["none", "accumulates", "logs", "logs much", "barrier", "peeks", "validates", "scores"], True)
HABITS |= dict.fromkeys(["center", "skips other sizes", "breaks at other size", "scores in training mode"], False)
HABITS |= dict.fromkeys(["skips smaller", "breaks at smaller", "skips some", "limits its epochs", "late center"], False)
HABITS |= dict.fromkeys(["center of one number", "skips tiny", "sums each sample", "sums own gradient"], False)
BY_SIZE = ["skips other sizes", "breaks at other size", "skips smaller", "breaks at smaller", "skips tiny"]
READING_AHEAD = ["reads ahead", "in threes", "thread"]


class Script(NamedTuple):
    loader: str = "plain"
    loss: str = "mean"
    habit: str = "none"
    is_stated: bool = False

    @property
    def must_be_divided(self):
        # With such loaders, nothing shows whether a sum after one batch's pass is for the next batch.
        hides_batch = self.loader in ("in threes", "thread") and self.habit.startswith("logs")
        # A second pass then looks like the first on the next batch, at a rank for which both have the same size.
        hides_batch |= self.reads_ahead and self.loss in ("two passes", "two models")
        return LOADERS[self.loader] and LOSSES[self.loss] and HABITS[self.habit] and not hides_batch

    @property
    def reads_ahead(self):
        return self.loader in READING_AHEAD

    @property
    def for_ddp(self):
        """The simplest script that takes the same steps with PyTorch's DDP."""
        return Script("plain" if self.reads_ahead else self.loader, self.loss, self.habit)

    @property
    def stops_one_rank(self):
        """Whether the launcher would have to end the others."""
        return self.is_stated and self.habit.endswith(("smaller", "tiny"))


class Outcome(NamedTuple):
    weights: torch.Tensor
    sizes: list
    """of the batches on which it has trained"""
    scores: list
    warnings: list
    sizes_until_warning: list
    error: str


def generated_scripts(seed, number):
    """Each trait once by itself, and then mixtures, most of which --balance must divide."""
    alone = [Script(loader=loader) for loader in LOADERS] + [Script(loss=loss) for loss in list(LOSSES)[1:]]
    alone += [Script(habit=habit) for habit in list(HABITS)[1:]]
    alone += [Script(loader, habit=habit) for loader in READING_AHEAD for habit in BY_SIZE][
        ::2
    ]  # each habit and loader
    choose = random.Random(seed).choices
    traits = [
        choose(list(kinds), [1 + 4 * is_safe for is_safe in kinds.values()], k=number)
        for kinds in (LOADERS, LOSSES, HABITS)
    ]
    mixtures = [Script(*mixture) for mixture in zip(*traits, choose([False, True], [3, 1], k=number), strict=True)]
    return alone + [script for script in mixtures if not script.stops_one_rank]


# ---- the scripts


class Model(nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.loss, self.layers = loss, nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5)).double()

    def forward(self, inputs):
        if self.loss == "list of samples":
            inputs = torch.stack(inputs)
        if self.loss == "checkpointed":
            return checkpoint(self.layers[1:], self.layers[0](inputs), use_reentrant=True)
        return self.layers(inputs)


def read_ahead(batches, depth):
    waiting = deque()
    for batch in batches:
        waiting.append(batch)
        if len(waiting) > depth:
            yield waiting.popleft()
    yield from waiting


def in_threes(batches):
    iterator = iter(batches)
    while group := list(islice(iterator, 3)):
        yield from group


def in_thread(batches):
    queue, has_ended = Queue(2), threading.Event()

    def fill():
        for batch in batches:
            queue.put(batch)
            if has_ended.is_set():
                break
        queue.put(None)

    threading.Thread(target=fill, daemon=True).start()
    batch = None
    try:
        while (batch := queue.get()) is not None:
            yield batch
    finally:
        has_ended.set()
        while batch is not None:
            batch = queue.get()


class Training:
    def __init__(self, script, wrap, work, subgroup):
        self.script, self.work, self.subgroup = script, work, subgroup
        self.rank, self.world = dist.get_rank(), dist.get_world_size()
        self.samples = range(self.world * (BATCH * FULL_BATCHES + 11))
        self.own = DATA[-40 * (self.rank + 1) :][:40] + self.rank
        torch.manual_seed(0)
        self.models = [wrap(Model(script.loss)) for _ in range(1 + (script.loss == "two models"))]
        self.parameters = list(chain.from_iterable(model.parameters() for model in self.models))
        self.optimizer = torch.optim.SGD(self.parameters, 0.05)
        self.center, self.sizes, self.scores = torch.zeros(10, dtype=torch.float64), [], []
        self.log, self.scale = torch.zeros(25), torch.ones((), requires_grad=script.habit == "sums own gradient")
        self.optimizer.add_param_group({"params": self.scale})

    def new_loader(self, *, shuffle=True):
        sampler = DistributedSampler(self.samples, shuffle=shuffle)
        if self.script.loader == "own sampler":
            sampler = RandomSampler(self.samples[: len(sampler)], generator=torch.Generator().manual_seed(self.rank))
        return DataLoader(self.samples, BATCH, sampler=sampler, drop_last=self.script.loader == "drop_last")

    def epochs(self, loader):
        kind = self.script.loader
        endless = cycle(loader) if kind == "cycle" else chain.from_iterable(loader for _ in count())
        kept = list(loader) if kind == "list" else None
        for epoch in range(EPOCHS):
            if kind == "new each epoch":
                loader = self.new_loader()
            if kind != "own sampler":
                loader.sampler.set_epoch(epoch)
            if kind in ("cycle", "endless"):
                yield islice(endless, len(loader))
            elif kind == "two at once":
                yield (torch.cat(pair) for pair in zip(loader, self.new_loader(), strict=True))
            else:
                ways = {"reads ahead": read_ahead(loader, 1), "in threes": in_threes(loader), "list": kept}
                yield (ways | {"thread": in_thread(loader)}).get(kind, loader)

    def losses(self, inputs):
        """Yields the loss of each backward pass."""
        kind, model = self.script.loss, self.models[0]

        def errors(inputs):
            return (model(inputs) - inputs.sin() - self.center[:5]).square()

        if "count" in kind:
            total = (is_labelled := inputs > 0).sum()
            if kind == "functional count":
                total = functional.all_reduce(total, "sum", dist.group.WORLD) + 0
            elif kind == "async count":
                dist.all_reduce(total, async_op=True).wait()
            else:
                dist.all_reduce(total, group=self.subgroup if "subgroup" in kind else None)
            yield (errors(inputs) * is_labelled).sum() / total * self.world
        elif kind in ("gathered", "neighbour"):
            outputs = model(inputs)
            others = [torch.zeros_like(outputs) for _ in range(self.world)]
            if kind == "gathered":
                dist.all_gather(others, outputs.detach())
            else:
                sending = dist.isend(outputs.detach(), (self.rank + 1) % self.world)
                dist.recv(others[0], (self.rank - 1) % self.world)
                sending.wait()
            yield (outputs @ torch.cat(others).T).sigmoid().mean()
        elif kind == "two models":
            critic, fake = self.models[1], model(inputs)
            yield (critic(inputs).sigmoid() - critic(fake.detach()).sigmoid()).mean()
            yield critic(fake).sigmoid().mean()
        elif kind == "penalty":
            outputs = model(inputs.requires_grad_())
            (slopes,) = torch.autograd.grad(outputs.sum(), inputs, create_graph=True)
            yield outputs.square().mean() + slopes.square().mean()
        elif kind == "list of samples":
            yield model(list(inputs)).square().mean()
        else:
            passes = {
                "two views": [inputs.repeat(2, 1)],
                "time first": [inputs.expand(3, -1, -1)],
                "two passes": [inputs, -inputs],
                "own samples too": [inputs, self.own],
                "joined with own samples": [torch.cat([inputs, self.own[:BATCH]])],
                "cut in two": inputs.tensor_split(2),
            }
            for part in passes.get(kind, [inputs]):
                yield errors(part).mean()

    def step(self, number, inputs):
        habit = self.script.habit
        is_last = habit != "accumulates" or number % 2 == 0 or len(self.models) > 1
        self.work(len(inputs))
        with nullcontext() if is_last else self.models[0].no_sync():
            for loss in self.losses(inputs):
                if habit == "barrier":
                    dist.barrier()
                (self.scale * loss).backward()
        if self.scale.requires_grad:
            dist.all_reduce(self.scale.grad.data)
        if is_last:
            self.optimizer.step()
            self.optimizer.zero_grad()
        self.sizes.append(len(inputs))
        if habit == "logs":
            dist.all_reduce(torch.tensor([loss.item(), len(inputs)]))
        if habit == "logs much":
            dist.all_reduce(loss)
            dist.all_reduce(counts := torch.bincount(inputs.argmax(1), minlength=25))
            self.log += counts * loss.detach()
        if habit == "sums each sample":
            dist.all_reduce(inputs.detach().sum(1))
        if habit == "center of one number":
            dist.all_reduce(total := inputs.detach().square().sum())
            self.center = 0.7 * self.center + 0.3 * total / (len(inputs) * self.world)
        if habit == "center" or (habit == "late center" and len(self.sizes) > 20):
            dist.all_reduce(total := inputs.detach().sum(0).repeat(2) + len(inputs))
            self.center.lerp_(total / (len(inputs) * self.world), 0.3)

    def evaluate(self, loader):
        habit = self.script.habit
        if habit == "peeks" and self.rank == 0:
            next(iter(loader))
        if habit == "validates" or (habit.startswith("scores") and self.sizes):
            self.models[0].train(habit == "scores in training mode")
            seen = sum(len(indices) for indices in (self.new_loader(shuffle=False) if habit == "validates" else loader))
            self.scores.append(seen)
            dist.all_reduce(torch.zeros(100))
            self.models[0].train()

    def run(self):
        habit, loader = self.script.habit, self.new_loader()
        self.evaluate(loader)
        for batches in self.epochs(loader):
            for number, indices in enumerate(batches, 1):
                is_refused = len(indices) < BATCH if "smaller" in habit else len(indices) % BATCH
                if habit == "skips tiny":
                    is_refused = len(indices) < 11
                if (is_refused and habit.startswith("breaks at")) or (number > 14 and habit == "limits its epochs"):
                    break
                if number == 9 if habit == "skips some" else is_refused and habit.startswith("skips"):
                    continue
                self.step(number, DATA[indices])
            self.evaluate(loader)


# ---- their runs


@contextmanager
def balancing(shares):
    """Undoes the patches of ``launch --balance`` at its end."""
    with (
        patch.object(DataLoader, "__iter__", DataLoader.__iter__),
        patch.object(DistributedDataParallel, "get_balancer"),
        patch.object(Collectives, "around"),
        patch.object(atexit, "register"),
    ):
        balance_batches(shares)
        yield lambda model: DistributedDataParallel(model, strategy="all-reduce")
        for training in list(DropInTraining.running):
            training.end()


def outcome_of(training):
    heard, until_warning, error = BufferingHandler(1000), [], ""
    heard.setLevel(logging.WARNING)
    heard.addFilter(lambda _: until_warning.append(list(training.sizes)) or True)
    with patch.object(logging.getLogger("manyhands"), "handlers", [heard]):
        try:
            training.run()
        except UserError as stop:
            error = str(stop)
    weights = nn.utils.parameters_to_vector(training.parameters).detach()
    warnings = [record.getMessage() for record in heard.buffer]
    return Outcome(weights, training.sizes, training.scores, warnings, [*until_warning, training.sizes][0], error)


def run_scripts(scripts):
    dist.init_process_group("gloo")
    world, subgroup = dist.get_world_size(), dist.new_group()
    slowness = [1 if rank < world // 2 else 3 for rank in range(world)]
    worked, ticks = [0], count()
    time.perf_counter_ns = lambda: worked[0] + next(ticks)

    def work(samples):
        worked[0] += samples * slowness[own_rank()] * 10**6

    @cache
    def with_ddp(script):
        return outcome_of(Training(script, TorchDataParallel, work, subgroup))

    outcomes = []
    for script in map(Script._make, scripts):
        print(script, flush=True)
        plain = with_ddp(script.for_ddp)
        with balancing([3 // factor for factor in slowness] if script.is_stated else ()) as wrap:
            outcomes.append((tuple(plain), tuple(outcome_of(Training(script, wrap, work, subgroup)))))
    return outcomes


def most_lost_steps(script):
    if script.habit.startswith("breaks at") and script.loader in ("endless", "cycle"):
        return EPOCHS * FULL_BATCHES  # the script's epochs are not those of its loader
    return FEW


def fault_of(script, plain, balanced):
    """Return what is wrong with one rank's outcome; empty if nothing is."""
    is_exact = balanced.weights.dist(plain.weights) < 1e-9 and balanced.scores == plain.scores
    told = " ".join([*balanced.warnings, balanced.error]).strip()
    if script.must_be_divided:
        is_divided = balanced.sizes[-3] != BATCH
        return "" if is_exact and is_divided and not told else f"exact: {is_exact}, divided: {is_divided}, told: {told}"
    if not told:
        return "" if is_exact else "another result, without a word"
    if f"{__file__.rpartition('/')[2]}:" not in told:
        return f"no line of the script in: {told}"
    if script.is_stated:
        return ""
    if balanced.error or len(balanced.warnings) > 1:
        return f"not just one warning: {told}"
    if script.reads_ahead and script.habit in BY_SIZE and len(balanced.sizes) != len(plain.sizes):
        return f"{len(balanced.sizes)} steps instead of exactly {len(plain.sizes)}"
    if script.habit.startswith("breaks at") and "next epoch" in told and not is_exact:
        return f"another result, although {told}"
    if len(plain.sizes) - len(balanced.sizes) > most_lost_steps(script):
        return f"{len(balanced.sizes)} steps instead of {len(plain.sizes)}"
    shows_at_once = not (LOSSES[script.loss] or script.loss == "joined with own samples")
    shows_at_once |= script.habit.startswith(("center", "sums"))
    if shows_at_once and not is_exact:
        return f"another result, although the first steps show that {told}"
    if sum(size != plain.sizes[0] for size in balanced.sizes[len(balanced.sizes_until_warning) :]) > 3 * FEW:
        return "" if script.loader in ("cycle", "list") else f"the batches stay divided: {balanced.sizes}"
    return ""


@pytest.mark.parametrize(
    ("disks", "scripts"),
    [("ab", generated_scripts(0, 8)), ("abc", generated_scripts(1, 0)[::8])],
    ids=["two hosts", "three hosts"],
)
def test_each_script_has_the_weights_of_ddp_or_has_been_told(disks, scripts, tmp_path):
    ranks = on_hosts(tmp_path, run_scripts, [tuple(script) for script in scripts], disks=disks)
    faults = [
        f"{script} at rank {number}: {fault}"
        for number, rank in enumerate(ranks)
        for script, (plain, balanced) in zip(scripts, rank.result, strict=True)
        if (fault := fault_of(script, Outcome(*plain), Outcome(*balanced)))
    ]
    assert not faults, "\n".join(faults)
