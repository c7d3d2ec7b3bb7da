"""Hosts that come and go, each with its own disk: ``python elastic.py FOLDER HOST``, for four hosts.

One process plays a host in all jobs, because starting one takes much longer than a job.
"""

import os
import shutil
import sys
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from manyhands import UserError, distribute
from manyhands.scripts.distribute.run import hooks_of

sys.path.insert(0, str(Path(__file__).parent))
from loops import CASES, batch, start, step

STEPS, DILOCO = 13, "diloco:period=3"
STRATEGIES = (
    *("all-reduce:compression=powersgd:2", "gossip:compression=top-k:0.3", "push-sum"),
    *("eager-diloco:period=3", "streaming-sgd:overlap=2", "streaming-sgd:overlap=2,reduce=slices"),
)
LAYOUTS = ("whole", "ddp", "fsdp")
"""of a worker: one rank, or two"""
JOBS = count()


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def optimizer_and_scheduler(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def flat(model):
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in model.parameters()]
    return torch.cat([one.detach().flatten() for one in whole])


@contextmanager
def together(hosts):
    """Yields the number of their job, or None at other hosts."""
    number = next(JOBS)
    if HOST not in hosts:
        yield None
        return
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    store = dist.FileStore(str(FOLDER / f"store-{number}"), len(hosts))
    dist.init_process_group("gloo", store=store, rank=hosts.index(HOST), world_size=len(hosts))
    yield number
    dist.barrier()
    dist.destroy_process_group()


def job(story, hosts, last_step, strategy=DILOCO, layout="whole"):
    """These hosts continue until a step, and save. After the first job, they begin with other random weights."""
    with together(hosts) as number:
        return None if number is None else train(disk(story), last_step, strategy, layout, seed=number + 1)


def train(folder, last_step, strategy, layout, seed):
    has_begun = any(folder.parent.glob("*/checkpoints"))
    rank, model = dist.get_rank(), network(seed if has_begun else 0)
    if layout == "fsdp":
        shards = f"shards {seed}"  # DTensor's caches would take an equal mesh for that of an earlier job
        mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("workers", shards))
        fully_shard(model, mesh=mesh[shards])
    optimizer, scheduler = optimizer_and_scheduler(model)
    options = {} if layout == "whole" else {"ranks_per_worker": 2}
    run = distribute(model, optimizer, strategy, steps=STEPS, out=folder / "run", batch_size=8, **options)
    torch.manual_seed(rank)
    state = {"scheduler": scheduler}
    first = run.load(folder / "checkpoints", state)
    kept = {name: tensor.clone() for name, tensor in hooks_of(run).worker.node.state.items()}
    result = {"first": first, "loaded": flat(model), "kept": kept, "drawn": float(torch.rand(()))}
    for done in range(first, last_step):
        optimizer.zero_grad()
        x, y = batch(done, rank)
        F.cross_entropy(run.model(x), y).backward()
        optimizer.step()
        scheduler.step()
        if done % 2:
            with run.averaged():
                run.log(test_loss=1.0)
    run.save(folder / "checkpoints", state)
    result["saved"] = flat(model)
    run.finish()
    return result | {"end": flat(model)}


def disk(story):
    return FOLDER / story / str(HOST)


def leave_and_return(story, strategy=DILOCO, layout="whole"):
    """The first worker is lost within a period, and comes back as the first with an empty disk."""
    hosts, first_worker = ([0, 1, 2], [0]) if layout == "whole" else ([0, 1, 2, 3], [0, 1])
    results = [job(story, hosts, 4, strategy, layout)]
    if HOST in first_worker:
        shutil.rmtree(disk(story))
    others = hosts[len(first_worker) :]
    return [*results, job(story, others, 9, strategy, layout), job(story, hosts, STEPS, strategy, layout)]


def swapped():
    """The results of hosts that change their ranks after a checkpoint, and of hosts that never stop."""
    job("swapped", [0, 1], 4)
    return job("swapped", [1, 0], STEPS), job("whole run", [0, 1], STEPS)


def stale_host():
    """Host 0 returns with an old disk. Host 2 then gets a copy, and is the only one left before the next save."""
    job("stale", [0, 1], 4)
    job("stale", [1], 9)
    results = [job("stale", [0, 1], 10)]
    results.append(job("stale", [1, 2], 10))
    if HOST == 2:
        max((disk("stale") / "checkpoints").iterdir()).unlink()
    return [*results, job("stale", [2], 11)]


def said(call, *arguments, **named):
    try:
        call(*arguments, **named)
    except UserError as error:
        return str(error)
    return ""


def foreign_host():
    """Only host 0 has a checkpoint, of another training. Then host 1 has an earlier one of this training."""
    job("foreign", [0], 9, "all-reduce")
    with together([0, 1]) as number:
        if number is not None:
            run, _ = start(DILOCO, network(0), epochs=None, steps_per_epoch=None, steps=STEPS)
            error = said(run.load, disk("foreign") / "checkpoints")
            run.finish()
    job("foreign", [1], 4)
    resumed = job("foreign", [0, 1], 5)
    return resumed and (error, resumed["first"])


def zero_redundancy():
    """The error of a script that resumes with another optimizer, and the weights with and without a resume."""
    from torch.distributed.optim import ZeroRedundancyOptimizer  # slow, and only two hosts need it

    def with_zero():
        model = network(0)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.05)
        return distribute(model, optimizer), optimizer

    def take(steps, run, optimizer):
        for number in steps:
            step(run, optimizer, *batch(number, run.rank))

    def end(run, optimizer):
        take([2, 3], run, optimizer)
        run.finish()
        return flat(run.model)

    run, optimizer = with_zero()
    take([0, 1], run, optimizer)
    optimizer.param_groups[0]["lr"] /= 2
    run.save(disk("zero"))
    undisturbed = end(run, optimizer)
    run, _ = start("all-reduce", network(0), epochs=None, steps_per_epoch=None)
    error = said(run.load, disk("zero"))
    run.finish()
    run, optimizer = with_zero()
    run.load(disk("zero"))
    return error, end(run, optimizer), undisturbed


if __name__ == "__main__":
    FOLDER, HOST = Path(sys.argv[1]), int(sys.argv[2])
    results = {"stale": stale_host()}
    for layout in LAYOUTS:
        results[layout] = leave_and_return(layout, layout=layout)
    results["swapped"] = swapped()
    for place, name in enumerate(STRATEGIES):
        results[name] = leave_and_return(str(place), CASES[name])
    results["foreign"] = foreign_host()
    with together([0, 1]) as number:
        results["zero"] = None if number is None else zero_redundancy()
    torch.save(results, FOLDER / f"{HOST}.pt")
