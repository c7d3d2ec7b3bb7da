"""Scripts with their own loops. One launch runs many of them: ``torchrun … scripts.py FOLDER NAME…``."""

import gc
import io
import os
import sys
from contextlib import nullcontext, redirect_stderr
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from manyhands import Strategy, distribute
from manyhands.clusters.processes import heartbeat, peers
from manyhands.strategies import parse_strategy
from manyhands.utils.errors import UserError

sys.path.insert(0, str(Path(__file__).parents[2]))
from script_defaults import default_dtype, deterministic

gc.freeze()  # each run searches the heap for a DDP, and need not visit all of torch
RANK = int(os.environ.get("RANK", os.environ.get("SLURM_PROCID", 0)))
EPOCHS, STEPS = 3, 4


@dataclass(frozen=True, kw_only=True)
class Lookahead(Strategy):
    """Changes the weights before the gradient, keeps a view of them, and reads a gradient after its step."""

    async def worker(self, node):
        parameters, last = node.parameters, node.kept("last", node.parameters * 0)
        async for batch in node.batches():
            parameters -= 0.01 * last
            gradient = await node.mean_gradient(batch)
            node.step(gradient + 0.1 * last)
            last.copy_(gradient)


@dataclass(frozen=True, kw_only=True)
class OwnSteps(Strategy):
    """Has its own loop, and does without the optimizer."""

    async def worker(self, node):
        async for _ in node.epochs():
            for _ in range(node.plan.steps_per_epoch):
                gradient = await node.gradient(node.next_batch())
                node.parameters.sub_(node.lr * gradient)
            node.weights = await node.all_reduce(node.weights)


PERIODIC = "local-sgd post-local-sgd slow-momentum diloco eager-diloco streaming-diloco sparse-loco noloco"
TEXTS = [
    *("all-reduce", "peer-gradients", "demo", "gossip", "push-sum"),
    *(f"{name}:period=3" for name in PERIODIC.split()),
    "diloco:period=9",
    "streaming-sgd:overlap=2",
    "streaming-sgd:overlap=2,reduce=slices",
    "all-reduce:combine=adasum",
    "all-reduce:collective=ring",
    "all-reduce:compression=top-k:0.1",
    "all-reduce:compression=powersgd:2",
    "gossip:compression=top-k:0.3",
    "gossip:order=adapt-then-combine",
    "push-sum:topology=star",
    "local-sgd:compression=int8",
    "post-local-sgd:period=2,compression=top-k:0.3",
]
CASES = {text: parse_strategy(text) for text in TEXTS} | {"lookahead": Lookahead(), "own-steps": OwnSteps()}


def normed():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.5, weight_decay=0.01)


class Awkward(nn.Module):
    """Has tied, frozen, unused and channels-last weights, dropout, and buffers of several kinds."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 4, (2, 1), bias=False).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(8)
        self.first, self.second, self.frozen, self.unused = (nn.Linear(8, 8) for _ in range(4))
        self.second.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.register_buffer("mask", torch.tensor([0.0] * 7 + [-torch.inf]))
        self.register_buffer("level", torch.zeros(8))

    def forward(self, x):
        x = self.norm(self.convolution(x.view(-1, 2, 3, 1)).flatten(1))
        x = F.dropout(self.first(x).tanh(), 0.1, self.training)
        if self.training:
            self.level = 0.9 * self.level + 0.1 * x.detach().mean(0)
        return self.frozen(self.second(x)) + self.mask


def batch(number, rank=RANK):
    x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * rank + number))
    return x, x[:, :3].argmax(1)


def loop(
    strategy, *, overflow=False, tell=True, fused=False, compiled=False, dtype=torch.float32, resume=None, out=None
):
    """Accumulates, scales, clips and schedules. Instead of a strategy, "plain" and "ddp" use only torch.

    With ``overflow``, the gradient of the last rank is infinite in steps 4 and 6. Returns the model's state, with the
    scale, and a checkpoint of each epoch.
    """
    torch.manual_seed(RANK + 100 * bool(resume))
    model = Awkward().to(dtype)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.01, fused=fused)
    if fused:
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=overflow)
    net = torch.compile(model, backend="aot_eager") if compiled else model
    run, backward, checkpoints = None, torch.Tensor.backward, []
    if strategy == "ddp":
        net = DistributedDataParallel(net, find_unused_parameters=True)
    elif strategy != "plain":
        told = scaler if tell else None
        run = distribute(net, optimizer, strategy, epochs=EPOCHS, steps_per_epoch=STEPS, scaler=told, out=out)
        net, backward = run.model, run.backward
    if resume:
        model.load_state_dict(resume["model"])
        scheduler.load_state_dict(resume["scheduler"])
        run.load_state_dict(resume["run"])
    fails = overflow and int(os.environ.get("WORLD_SIZE", 1)) == RANK + 1
    for epoch in range(resume["epoch"] if resume else 0, EPOCHS):
        for step in range(epoch * STEPS, (epoch + 1) * STEPS):
            optimizer.zero_grad()
            for part in (0, 1):
                x, y = batch(2 * step + part)
                with nullcontext() if part or strategy == "plain" else net.no_sync():
                    loss = F.cross_entropy(net(x.to(dtype)), y) / 2
                    backward(scaler.scale(loss * (1e38 if fails and step in (3, 5) else 1)))
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            if overflow and dist.is_initialized():
                dist.all_reduce(loss.detach())  # as scripts do to print it
        if run:
            with run.averaged():
                run.log(test_accuracy=(epoch + 1) / 4)
            state = {"model": model.state_dict(), "scheduler": scheduler.state_dict(), "run": run.state_dict()}
            torch.save(state | {"epoch": epoch + 1}, file := io.BytesIO())
            checkpoints.append(file.getvalue())
    buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
    if run:
        run.finish()
    return model.state_dict() | buffers | {"scale": torch.tensor(scaler.get_scale())}, checkpoints


def step(run, optimizer, x, y):
    optimizer.zero_grad()
    run.backward(F.cross_entropy(run.model(x), y))
    optimizer.step()


def start(strategy="all-reduce", model=None, **options):
    model = model or normed()
    optimizer = sgd(model)
    return distribute(model, optimizer, strategy, **{"epochs": EPOCHS, "steps_per_epoch": STEPS} | options), optimizer


# ---- what a launch can run; each returns its results


def ranks_for(name):
    """Four if the workers choose partners, or their number changes how they exchange. Otherwise two are enough."""
    words = "push-sum", "noloco", "slices", "ring", "adasum"
    return 4 if name in ("gossip", "gossip:compression=top-k:0.3") or any(word in name for word in words) else 2


def cases_of_this_launch():
    return {name: strategy for name, strategy in CASES.items() if ranks_for(name) == int(os.environ["WORLD_SIZE"])}


def as_simulated(folder):
    batches, (x, y), results = torch.load(folder / "batches.pt")[RANK], batch(999, 0), {}
    for name, strategy in cases_of_this_launch().items():
        run, optimizer = start(strategy, out=folder / "runs" / str(list(CASES).index(name)), batch_size=8)
        for done, one in enumerate(batches, 1):
            step(run, optimizer, *one)
            if done % 2 == 0:  # also within epochs, while messages are on their way
                with run.averaged(), torch.no_grad():
                    outputs = run.model.eval()(x)
                    run.log(test_loss=F.cross_entropy(outputs, y), test_accuracy=outputs.argmax(1).eq(y).float().mean())
                run.model.train()
        run.finish()
        results[name] = run.model.module.state_dict()
    return results


KEEP_NO_OTHER_STATE = (
    *("local-sgd:period=3", "all-reduce:combine=adasum", "all-reduce:collective=ring"),
    *("gossip:order=adapt-then-combine", "push-sum:topology=star", "post-local-sgd:period=3"),
)
"""than another variant of their strategy"""
RESUMED_ELSEWHERE = (
    *("demo", "gossip:compression=top-k:0.3", "eager-diloco:period=3", "streaming-diloco:period=3"),
    *("streaming-sgd:overlap=2", "lookahead"),
)
"""in irregular.py, which also saves within a step"""
RESUMED = [name for name in CASES if name not in KEEP_NO_OTHER_STATE + RESUMED_ELSEWHERE]


def resumed(folder):
    """All ranks load the checkpoint of rank 0."""
    results = {}
    for name, strategy in cases_of_this_launch().items():
        if name not in RESUMED:
            continue
        train = partial(
            loop, strategy, overflow=name != "own-steps", out=folder / "resumed" if name == "gossip" else None
        )
        whole, checkpoints = train()
        dist.broadcast_object_list(checkpoints)
        results[name] = whole, train(resume=torch.load(io.BytesIO(checkpoints[0])))[0]
    return results


BESIDE_DDP = {
    "plain": ("all-reduce", {}),
    "overflow": ("all-reduce", {"overflow": True}),
    "untold scaler": ("all-reduce", {"overflow": True, "tell": False}),
    "fused": ("all-reduce", {"overflow": True, "fused": True}),
    "compiled": ("all-reduce", {"compiled": True}),
    "float64": ("all-reduce", {"dtype": torch.float64}),
    "messages": ("peer-gradients", {"overflow": True}),
    "messages, untold scaler": ("peer-gradients", {"overflow": True, "tell": False}),
}


UNDER_OTHER_DEFAULTS = [
    name
    for name in CASES
    if name not in ("local-sgd:period=3", "post-local-sgd:period=3", "diloco:period=9", "gossip", "push-sum")
]
"""without those whose code a variant runs too"""


def under_other_defaults(folder):
    """For each strategy, the final state under torch's usual defaults, and under others."""
    batches = [batch(number) for number in range(STEPS)]

    def train(model, strategy, out, is_unusual):
        with torch.set_grad_enabled(not is_unusual):
            run, optimizer = start(strategy, model, epochs=1, out=out / "run")
        for number, (x, y) in enumerate(batches):
            optimizer.zero_grad()
            run.backward(F.cross_entropy(run.model(x), y))
            with torch.autocast("cpu", enabled=is_unusual):
                optimizer.step()
                with torch.inference_mode(is_unusual), run.averaged():
                    run.log(test_loss=1.0)
                if number == 1 and not isinstance(strategy, OwnSteps):  # that one saves only between epochs
                    run.save(out / "saved")
                    run.load(out / "saved")
        with torch.inference_mode(is_unusual):
            run.finish()
        return model.state_dict()

    results = {}
    for number, name in enumerate(UNDER_OTHER_DEFAULTS):
        strategy = CASES[name]
        expected, model = train(normed(), strategy, folder / f"usual{number}", False), normed()
        with default_dtype(torch.bfloat16), deterministic(), torch.device("meta"):
            results[name] = train(model, strategy, folder / f"unusual{number}", True), expected
    return results


def beside_ddp(_):
    ends = {name: [loop(one, **options)[0] for one in (ours, "ddp")] for name, (ours, options) in BESIDE_DDP.items()}
    gc.collect()
    gc.freeze()  # later runs need not search the compiler either
    return ends


def local_overflow(_):
    """Local SGD, and the same by hand."""
    results = []
    for by_hand in (False, True):
        model, scaler = normed(), torch.amp.GradScaler("cpu")
        run, optimizer = (None, sgd(model)) if by_hand else start("local-sgd:period=2", model)
        for number in range(EPOCHS * STEPS):
            optimizer.zero_grad()
            for x, y in (batch(number), batch(100 + number)):  # without no_sync
                loss = scaler.scale(F.cross_entropy(model(x), y) * (1e38 if RANK and number in (2, 5, 11) else 1))
                loss.backward() if by_hand else run.backward(loss)
            scaler.step(optimizer)
            scaler.update()
            for parameter in model.parameters() if by_hand and number % 2 else ():
                dist.all_reduce(parameter.data.div_(2))
        if run:
            run.finish()
        results.append([one.detach() for one in model.parameters()])
    return results


def gan(_):
    results = {}
    for strategy in ("ddp", "all-reduce", "local-sgd:period=1", "gossip:order=adapt-then-combine"):
        torch.manual_seed(RANK)
        models = nn.ModuleList([nn.Linear(2, 6), nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 1))])
        optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
        pairs = zip(models, optimizers, strict=True) if strategy != "ddp" else ()
        runs = [distribute(*pair, strategy, epochs=2, steps_per_epoch=3) for pair in pairs]
        generator, critic = [run.model for run in runs] or map(DistributedDataParallel, models)
        backwards = [run.backward for run in runs] or [torch.Tensor.backward] * 2
        for number in range(6):
            fake = generator(torch.randn(8, 2))
            optimizers[1].zero_grad()
            backwards[1](F.softplus(-critic(batch(number)[0])).mean())
            backwards[1](F.softplus(critic(fake.detach())).mean())
            optimizers[1].step()
            optimizers[0].zero_grad()
            backwards[0](F.softplus(-critic(fake)).mean())
            optimizers[0].step()
            if runs and number == 2:
                with runs[0].averaged(), runs[1].averaged():
                    runs[1].state_dict()
        for run in runs:
            run.finish()
        results[strategy] = models.state_dict()
    return results


def stopped_early(_):
    """While large messages are on their way."""
    results = {}
    for strategy in ("gossip", "eager-diloco:period=2"):
        run, optimizer = start(strategy, nn.Linear(6, 30_000))
        for number in range(6):
            step(run, optimizer, *batch(number))
        own = run.model.module.bias.detach().clone()
        run.finish()
        results[strategy] = own, run.model.module.bias.detach()
    return results


def warned(_):
    results = {}
    for strategy in ("all-reduce", "diloco", "demo"):
        for sharded in (False, True):
            run, optimizer = start(strategy)
            with redirect_stderr(io.StringIO()) as printed:
                step(run, optimizer, *batch(0, RANK * sharded))
            run.finish()
            results[strategy, sharded] = printed.getvalue()
    return results


def with_aliases(_):
    """The script has taken the model's tensors before, as a moving average may."""
    results = {}
    for name in (
        "all-reduce",
        "demo",
        "gossip",
        "diloco:period=3",
        "streaming-sgd:overlap=2",
        "lookahead",
        "own-steps",
    ):
        models = normed(), normed()
        aliases = models[0].state_dict()
        for model in models:
            run, optimizer = start(CASES[name], model, epochs=1)
            for number in range(STEPS):
                step(run, optimizer, *batch(number))
            run.finish()
        results[name] = aliases, models[1].state_dict()
    return results


def file_per_rank(_):
    whole, checkpoints = loop("diloco:period=3")
    return whole, loop("diloco:period=3", resume=torch.load(io.BytesIO(checkpoints[0])))[0]


def mistakes(folder):
    def said(call, *arguments, **options):
        try:
            call(*arguments, **options)
        except UserError as error:
            return str(error)
        return "nothing"

    results = {
        "wrapped": said(start, model=DistributedDataParallel(normed())),
        "models": said(start, model=nn.Linear(6, 3 + RANK)),
        "plans": said(start, steps_per_epoch=4 + RANK),
        "single": said(start, "single"),
        "folder": said(start, out=folder.parent),
    }
    run, _ = start()
    results["calls"] = said(run.finish if RANK else run.state_dict)
    run.finish()
    return results


def fewer_steps(folder):
    run, optimizer = start(out=folder / "run")
    for number in range(2 + RANK):
        step(run, optimizer, *batch(number))
    run.finish()


def saves_alone(_):
    def is_timeout_over(monitor, seconds):
        """As soon as both ranks are in their waits, and never before."""
        first, second = (monitor._beats.get(rank, heartbeat.Beat()) for rank in (0, 1))
        return "state_dict" in first.text and second.number == heartbeat.USERS_WAIT

    heartbeat.Monitor._has_stood_still = is_timeout_over
    heartbeat.period = peers.period = lambda timeout: peers.NAP
    run, _ = start()
    if RANK == 0:
        run.state_dict()
    dist.barrier()


def ends(how, strategy, folder):
    run, optimizer = start(strategy, out=folder / "run")
    for number in range(EPOCHS * STEPS):
        if RANK and number == 2:
            how()
        step(run, optimizer, *batch(number))
    run.finish()


dies = partial(ends, lambda: os._exit(9), "all-reduce")
raises = partial(ends, lambda: 1 / 0, "gossip")
leaves = partial(ends, sys.exit, "diloco")


def own_group(_):
    dist.init_process_group("gloo")


def one_rank(_):
    results = [loop(strategy)[0] for strategy in ("all-reduce", "plain")]
    dist.barrier()  # in the group that distribute has formed
    return results


if __name__ == "__main__":
    place = Path(sys.argv[1])
    torch.save({name: globals()[name](place) for name in sys.argv[2:]}, place / f"{RANK}.pt")
    if "own_group" in sys.argv:
        dist.destroy_process_group()
