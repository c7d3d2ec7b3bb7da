"""Two workers of two ranks, with DDP and with FSDP2 inside: ``machines.py FOLDER CASE…`` at each rank.

A case is the name of a function and its arguments, with spaces between them.
"""

import pickle
import sys
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import irregular
import torch
import torch.distributed as dist
import torch.nn.functional as F
from irregular import Loop, said
from loops import CASES, RANK, Awkward, batch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from manyhands import Strategy, distribute
from manyhands.clusters.emulated_hosts.hosts import here
from own_loop_by_hand import average

WORKER = RANK // 2


@cache
def meshes():
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("workers", "shards"))


def sharded(model, mesh=None):
    """Its first layer and the rest are gathered separately."""
    for module in (next(model.children()), model):
        fully_shard(module, mesh=meshes()["shards"] if mesh is None else mesh)
    return model


def whole(tensors):
    return [one.full_tensor().detach() if isinstance(one, DTensor) else one.detach().clone() for one in tensors]


class MachineLoop(Loop):
    """By hand, the model is whole, and the ranks of a worker average their gradients."""

    worker = WORKER

    def __init__(self, inside, strategy, *, by_hand=False, share=None, **options):
        self.is_sharded = inside == "fsdp" and not by_hand
        hand = {"worker": meshes()["shards"].get_group(), "share": share}
        super().__init__(strategy, by_hand=by_hand, hand=hand, ranks_per_worker=2, **options)

    def network(self, seed=0):
        model = irregular.network(seed)
        return sharded(model) if self.is_sharded else model

    def finish(self):
        return whole(super().finish())


def loads_one_shard(loop, number):
    """Only the shard of each worker's first rank changes."""
    if number == 3:  # right after an exchange
        state = {name: value.clone() for name, value in loop.model[0].state_dict().items()}
        if not loop.is_sharded or RANK % 2 == 0:
            (state["weight"].to_local() if loop.is_sharded else state["weight"])[1, 0] = 0.5
        loop.model[0].load_state_dict(state)
        loop.loaded(loop.model[0])
    loop.train(number)


def evaluates(loop, number):
    """FSDP keeps gathered weights after a pass without gradients."""
    loop.train(number)
    if loop.run and number in (0, 3):
        with loop.run.averaged(), torch.no_grad():
            loop.loss(100)


def habit(folder, inside, name, strategy):
    cases = {globals().get(name) or getattr(irregular, name): [strategy]}
    return irregular.habits(folder, cases, partial(MachineLoop, inside))[name, strategy]


def rests_after_loading(_, inside):
    """Compressed gossip, whose workers load the same weights and then learn nothing. Returns those at the end too."""
    loop = MachineLoop(inside, "gossip:compression=top-k:0.3")
    for number in range(6):
        if number == 3:
            loop.model.load_state_dict(loop.network(1).state_dict())
            loop.optimizer.param_groups[0]["lr"] = 0.0
        loop.train(number)
    own = whole(loop.model.parameters())
    loop.finish()
    return own, whole(irregular.network(1).parameters())


def beside_torch(folder, inside):
    """DiLoCo with AdamW around torch's own wrappers. Each rank begins with other weights, and the loop has epochs."""

    def train(by_hand):
        torch.manual_seed(0 if by_hand else RANK if inside == "ddp" else WORKER)
        model = nn.Sequential(nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, 3))
        net = sharded(model) if inside == "fsdp" else model
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        if by_hand:
            net = (
                DistributedDataParallel(model, process_group=meshes()["shards"].get_group()) if inside == "ddp" else net
            )
            shards = [one.to_local().detach() if inside == "fsdp" else one.detach() for one in model.parameters()]
            anchors = [shard.clone() for shard in shards]
            outer = torch.optim.SGD(anchors, lr=0.7, momentum=0.9, nesterov=True)
        else:
            options = {"epochs": 2, "steps_per_epoch": 3, "out": folder / inside, "batch_size": 8}
            run = distribute(model, optimizer, "diloco", ranks_per_worker=2, **options)
            net = run.model
        for number in range(6):
            x, y = batch(number)
            optimizer.zero_grad()
            F.cross_entropy(net(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()
            if by_hand and number % 3 == 2:
                for anchor, shard in zip(anchors, shards, strict=True):
                    anchor.grad = anchor - shard
                average((anchor.grad for anchor in anchors), meshes()["workers"].get_group())
                outer.step()
                torch._foreach_copy_(shards, anchors)
        if not by_hand:
            run.finish()
        return whole(model.parameters())

    return train(by_hand=False), train(by_hand=True)


def resumed(folder, inside, name):
    """With an awkward model. It trains to the end, and again from a checkpoint within a step."""
    strategy, folder = CASES[name], folder / f"{inside}-{list(CASES).index(name)}"

    def train(resumes):
        torch.manual_seed(0)
        model = Awkward().to(memory_format=torch.contiguous_format if inside == "fsdp" else torch.preserve_format)
        if inside == "fsdp":
            sharded(model)
        torch.manual_seed(RANK + 100 * resumes)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        run, state = distribute(model, optimizer, strategy, steps=5, ranks_per_worker=2), {"batch": 0}
        if resumes:
            run.load(folder, state)
        while (number := state["batch"]) < 6:
            x, y = batch(number)
            run.model.require_backward_grad_sync = number != 3
            F.cross_entropy(run.model(x), y).backward()
            state["batch"] += 1
            if number != 3:
                optimizer.step()
                optimizer.zero_grad()
            elif not resumes:
                run.save(folder, state)
        run.finish()
        return whole(model.state_dict().values())

    return train(resumes=False), train(resumes=True)


def as_one_rank(_, strategy):
    """A worker whose two ranks have the same batches, and two workers of one rank each."""
    results = []
    for ranks_per_worker in (2, 1):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(5)))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = distribute(model, optimizer, strategy, steps=3, ranks_per_worker=ranks_per_worker)
        for number in range(3):
            x, y = batch(number, WORKER)
            optimizer.zero_grad()
            F.cross_entropy(run.model(x), y).backward()
            optimizer.step()
        run.finish()
        results.append(whole(model.parameters()))
    return results


def weighted(_, inside, strategy):
    """The second worker has three times the weight. The training ends within a period."""
    results = []
    for by_hand in (False, True):
        loop = MachineLoop(inside, strategy, by_hand=by_hand, weight=1 + 2 * WORKER, share=(1 + 2 * WORKER) / 8)
        for number in range(4):
            loop.train(number)
        results.append(loop.finish())
    return results


def unequal_batches(_, inside, strategy):
    """A step in which the second worker has three times the samples, and a step of one model on all of them."""
    sizes = [2, 2, 6, 6]
    model, alone = irregular.network(), irregular.network()
    optimizer = torch.optim.SGD((sharded(model) if inside == "fsdp" else model).parameters(), 0.1)
    run = distribute(model, optimizer, strategy, ranks_per_worker=1 if inside == "none" else 2, weight=sizes[RANK])
    batches = [[part[:size] for part in batch(0, rank)] for rank, size in enumerate(sizes)]
    total = [torch.cat(parts) for parts in zip(*batches, strict=True)]
    ways = (run.model, optimizer, batches[RANK]), (alone, torch.optim.SGD(alone.parameters(), 0.1), total)
    for net, stepper, (x, y) in ways:
        F.cross_entropy(net(x), y).backward()
        stepper.step()
    run.finish()
    return whole(model.parameters()), whole(alone.parameters())


def traffic(_, inside, strategy):
    """The bytes that the kernel has counted on this host's link in a step, in copies of the weights."""
    model = nn.Sequential(nn.Linear(500, 500), nn.Linear(500, 100))
    size = sum(parameter.nbytes for parameter in model.parameters())
    optimizer = torch.optim.SGD((sharded(model) if inside == "fsdp" else model).parameters(), 0.1)
    run = distribute(model, optimizer, strategy, ranks_per_worker=1 if inside == "none" else "host")
    before, _ = here().count()
    dist.barrier()
    run.model(torch.randn(2, 500)).sum().backward()
    optimizer.step()
    dist.barrier()
    after, _ = here().count()
    run.finish()
    return (after - before) / size


@dataclass(frozen=True, kw_only=True)
class ToNextRank(Strategy):
    async def worker(self, node):
        async for one in node.batches():
            await node.learn(one)
            await node.send(node.rank ^ 1, node.weights)


def refusal(folder, name):
    def start(strategy="diloco:period=2", *, model=None, shards=False, mesh=None, use=None, **options):
        model = model or irregular.network()
        optimizer = torch.optim.SGD((sharded(model, mesh) if shards else model).parameters(), 0.1)
        run = distribute(model, optimizer, strategy, **{"ranks_per_worker": 2, "steps": 2} | options)
        try:
            if use:
                use(run, optimizer)
        finally:
            run.finish()

    def bare_step(run, optimizer):
        run.model.module(batch(0)[0]).sum().backward()
        optimizer.step()

    def train(run, optimizer):
        run.model(batch(0)[0]).sum().backward()
        optimizer.step()

    def partly_sharded():
        fully_shard((model := irregular.network())[0], mesh=meshes()["shards"])
        start(model=model)

    def other_workers():
        start(use=lambda run, _: run.save(folder / "of-two"))
        start(ranks_per_worker=1, use=lambda run, _: run.load(folder / "of-two"))

    mistakes = {
        "three": lambda: start(ranks_per_worker=3),
        "unequal": lambda: start(ranks_per_worker=1 + WORKER),
        "unsaid": lambda: start(shards=True, ranks_per_worker=1),
        "world": lambda: start(shards=True, mesh=init_device_mesh("cpu", (4,))),
        "hsdp": lambda: start(shards=True, mesh=meshes()),
        "partly": partly_sharded,
        "powersgd": lambda: start("all-reduce:compression=powersgd:2", shards=True),
        "adasum": lambda: start("all-reduce:combine=adasum", shards=True),
        "layers": lambda: start("demo", model=nn.Linear(6, 3, bias=False)),
        "tiny": lambda: start(model=nn.Sequential(nn.Linear(6, 1)), shards=True),
        "count": lambda: start("all-reduce:compression=top-k:10"),
        "weights": lambda: start(weight=1 + RANK),
        "neighbours": lambda: start("gossip", weight=1 + WORKER),
        "bare": lambda: start(use=bare_step),
        "message": lambda: start(ToNextRank(), use=train),
        "checkpoint": other_workers,
    }
    return said(mistakes[name])


if __name__ == "__main__":
    place, cases = Path(sys.argv[1]), sys.argv[2:]
    if (file := place / "hosts.pickle").exists():
        pickle.loads(file.read_bytes())[WORKER].enter()
        distribute(first := nn.Linear(1, 1), torch.optim.SGD(first.parameters())).finish()  # finds the network
    else:
        dist.init_process_group("gloo")
    results = {case: globals()[case.split()[0]](place, *case.split()[1:]) for case in cases}
    torch.save(results, place / f"{RANK}.pt")
    dist.destroy_process_group()
