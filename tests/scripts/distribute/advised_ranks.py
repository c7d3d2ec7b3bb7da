"""Mistakes that need several ranks, and their advice.

Each of four ranks runs ``-m scripts.distribute.advised_ranks FOLDER CASE…``.
"""

import os
import sys
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from manyhands import Strategy, UserError

from .advised import STEPS, Lookup, Script, accumulate, end_job, loss_of, network, train
from .loops import RANK

WORKER = RANK // 2
EACH_STEP = "local-sgd:period=1"
"""like the plain loop, since the optimizer has no momentum"""


def script(strategy="all-reduce", *, size=1, options=None, **parts):
    """``size``: of a worker."""
    return {"strategy": strategy, "options": {"ranks_per_worker": size, **(options or {})}, "stops": (STEPS,)} | parts


def inexact(arguments):
    """Marks a script that cannot equal the plain loop. Its loss must fall."""
    return arguments | {"is_exact": False}


@cache
def mesh(*names):
    """Without names, that of all ranks."""
    if not names:
        return init_device_mesh("cpu", (4,))
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("workers", "shards"))[names]


def shard(model, over=("shards",), *, whole=True):
    from torch.distributed.fsdp import fully_shard

    fully_shard(model if whole else model[0], mesh=mesh(*over))
    return model


def tensor_parallel(model):
    from torch.distributed.tensor import distribute_module

    return distribute_module(model, mesh("shards"))


def zero(model):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)


def on_hosts(local_ranks, sizes, size="host"):
    """As a launcher describes them."""
    variables = {"LOCAL_RANK": str(local_ranks[RANK]), "LOCAL_WORLD_SIZE": str(sizes[RANK])}
    return script(size=size, prepare=lambda _: os.environ.update(variables))


def trains_through_ddp(script):
    script.loss(script.wrapper).backward()
    script.optimizer.step()


def keeps_ddp(script):
    script.wrapper = DistributedDataParallel(script.model)


def checkpointed(*, reentrant):
    def step(script):
        first, _, last = script.model
        script.model.forward = lambda x: (
            (checkpoint(last, hidden := first(x).tanh(), use_reentrant=reentrant and script.number > 0) + last(hidden))
            / 2
        )
        train(script)

    return script(step=step)


def saves_with_scaler(when):
    scaler = torch.amp.GradScaler("cpu")

    def step(script):
        with script.run.no_sync() if when == "within no_sync" else nullcontext():
            scaler.scale(script.loss() / 2).backward()
        if when != "after the update":
            script.save(script)
        scaler.scale(script.loss() / 2).backward()
        scaler.step(script.optimizer)
        scaler.update()

    return script(EACH_STEP, options={"scaler": scaler}, step=step)


def evaluates_at_rank_0(*, with_gradients):
    def step(script):
        if script.number == 1:
            with torch.set_grad_enabled(with_gradients):
                if RANK == 0:
                    script.loss()
            script.save(script)
        train(script)

    return script("gossip", step=step)


def goes_on(script):
    """Rank 0 is about to save. The others are then stopped by its error."""
    if RANK:
        train(script)
        raise UserError("as at rank 0")
    script.run.save(script.folder)


def destroys_group(script):
    with mock.patch.object(dist, "is_initialized", return_value=False):
        script.run.finish()


def in_one_file(source):
    """Each rank loads what rank ``source`` has got."""
    saved = []

    def load(script):
        if script.first:
            states = [None] * 4
            dist.all_gather_object(states, saved[0])
            script.run.load_state_dict(states[source])

    return script(save=lambda script: saved.append(script.run.state_dict()), load=load, stops=(2, STEPS))


def of_steps(choose):
    """Each rank has its states after the steps 1 and 2, and loads one of them."""
    saved = []

    def load(script):
        if script.first:
            script.run.load_state_dict(saved[choose if script.first == 2 else 0])

    return script(save=lambda script: saved.append(script.run.state_dict()), load=load, stops=(1, 2, STEPS))


def loses_files(*, restores):
    """Each worker loses the file of its second rank."""

    def load(script):
        if script.first and RANK == 0 and not restores:
            for file in sorted(script.folder.iterdir())[1::2]:
                file.unlink()
        dist.barrier()
        script.run.load(script.folder)

    return script(size=2, load=load, stops=(2, STEPS))


@dataclass(frozen=True, kw_only=True)
class Swaps(Strategy):
    by_place: bool

    async def worker(self, node):
        async for batch in node.batches():
            await node.learn(batch)
            other = node.workers[1 - node.place] if self.by_place else node.rank ^ 1
            await node.send(other, node.weights.clone())
            (message,) = await node.gather([other])
            node.weights = (node.weights + message.tensors[0]) / 2


SHARDED = script(size=2, wrap=shard)
UNEQUAL = {"weight": 1 + WORKER}
ONE_TENSOR = {"network": partial(nn.Linear, 6, 3, bias=False)}
ONE_ROW = {"network": lambda: nn.Sequential(nn.Linear(6, 1))}
ADVICE = {  # the mistake, and the script after each part of the advice
    # wrappers
    "remove the wrapper": (script(wrap=DistributedDataParallel), script(), script(size="host")),
    "call run.model(…) instead": (
        script(EACH_STEP, prepare=keeps_ddp, step=trains_through_ddp),
        script(EACH_STEP, prepare=keeps_ddp),
    ),
    "use_reentrant=False": (checkpointed(reentrant=True), checkpointed(reentrant=False)),
    "use an ordinary optimizer, or use all-reduce": (
        script(EACH_STEP, optimize=zero),
        script(EACH_STEP),
        script(optimize=zero),
    ),
    "use sparse=False, or local-sgd": (
        script(size=2, network=partial(Lookup, sparse=True)),
        script(size=2, network=partial(Lookup, sparse=False)),
        script(EACH_STEP, size=2, network=partial(Lookup, sparse=True)),
    ),
    "the ranks of a worker must exchange": (
        script(EACH_STEP, size=2, step=accumulate(syncs=False, calls_run=False)),
        script(EACH_STEP, size=2, step=accumulate(syncs=False)),
    ),
    # shards
    "shard it only with fully_shard": (script(size=2, wrap=tensor_parallel), SHARDED),
    "call it on the whole model too": (
        script(size=2, wrap=partial(shard, whole=False)),
        script(size=2, wrap=lambda model: shard(shard(model, whole=False))),
    ),
    "one mesh of one dimension": (script(size=2, wrap=partial(shard, over=("workers", "shards"))), SHARDED),
    "give distribute ranks_per_worker=2": (script(wrap=shard), SHARDED),
    "give fully_shard mesh=": (
        script(wrap=partial(shard, over=())),
        SHARDED,
        script(size=4, wrap=partial(shard, over=())),
    ),
    "after fully_shard": (script(size=2, prepare=lambda script: shard(script.model)), SHARDED),
    "use combine=mean, or do not shard": (
        SHARDED | {"strategy": "all-reduce:combine=adasum"},
        SHARDED | {"strategy": "all-reduce:combine=mean"},
        inexact(script("all-reduce:combine=adasum", size=2)),
    ),
    "use compression=top-k:0.01, or do not shard": (
        SHARDED | {"strategy": "demo"},
        inexact(SHARDED | {"strategy": "demo:compression=top-k:0.01"}),
        inexact(SHARDED | {"strategy": "sparse-loco:period=2,compression=top-k:0.01"}),
        inexact(script("demo", size=2)),
    ),
    "gets no part of it: do not shard it": (SHARDED | ONE_ROW, script(size=2, **ONE_ROW)),
    # workers
    "give a smaller `ranks_per_worker`": (script("demo", size=2, **ONE_TENSOR), inexact(script("demo", **ONE_TENSOR))),
    "as in k=0.233": (
        script("all-reduce:compression=top-k:10", size=2),
        inexact(script("all-reduce:compression=top-k:k=0.233", size=2)),
    ),
    "give ranks_per_worker=1, so that": (on_hosts([0, 1, 2, 0], [3, 3, 3, 1]), on_hosts([0, 1, 2, 0], [3, 3, 3, 1], 1)),
    "needs consecutive ranks": (on_hosts([0, 0, 1, 1], [2] * 4), on_hosts([0, 1, 0, 1], [2] * 4)),
    "the ranks of a worker need the same": (
        script(size=2, options={"weight": 1 + RANK}),
        script(size=2, options={"weight": 3}),
    ),
    "leave these out, or use all-reduce or local-sgd:period=50": (
        script("peer-gradients", options=UNEQUAL),
        script("peer-gradients"),
        inexact(script(options=UNEQUAL)),
        inexact(script("local-sgd:period=50", options=UNEQUAL)),
    ),
    "leave these out, or use combine=mean": (
        script("all-reduce:combine=adasum", options=UNEQUAL),
        inexact(script("all-reduce:combine=mean", options=UNEQUAL)),
    ),
    "leave these out, or use mean_over=workers": (
        script("sparse-loco:period=2,mean_over=senders", options=UNEQUAL),
        inexact(script("sparse-loco:period=2,mean_over=workers", options=UNEQUAL)),
    ),
    "send to node.workers[i]": (
        script(Swaps(by_place=False), size=2, options={"steps": STEPS}),
        script(Swaps(by_place=True), size=2, options={"steps": STEPS}),
    ),
    # ranks that disagree
    "has seed=1: all ranks need the same": (script(options={"seed": RANK}), script(options={"seed": 1})),
    "the models differ": (script(network=lambda: network().to(torch.float64 if RANK else torch.float32)), script()),
    "but rank 1 is in run.finish()": (
        script(save=lambda script: script.run.finish() if RANK else script.run.state_dict()),
        script(),
    ),
    "goes on training": (script("local-sgd:period=50", save=goes_on), inexact(script("local-sgd:period=50"))),
    "call destroy_process_group() after run.finish()": (script(save=destroys_group), script()),
    # checkpoints
    "save after scaler.update()": tuple(map(saves_with_scaler, ["too early", "after the update", "within no_sync"])),
    "evaluate under torch.no_grad()": (
        evaluates_at_rank_0(with_gradients=True),
        inexact(evaluates_at_rank_0(with_gradients=False)),
    ),
    "load checkpoints of the same step": (of_steps(RANK % 2), of_steps(1)),
    "load the state of rank 0": (in_one_file(1 + RANK % 3), in_one_file(0)),
    "restore the missing files": (loses_files(restores=False), loses_files(restores=True)),
}


def refusal(folder, mistake):
    try:
        Script(folder=folder, **mistake).weights()
    except UserError as error:
        return str(error)
    finally:
        dist.barrier()
        end_job()
    return "nothing"


def outcome(folder, is_exact=True, **remedy):
    """The weights at the end, and those of the plain loop; if they must differ, how much the loss has fallen."""
    script = Script(folder=folder, **remedy)
    weights = script.weights()
    if is_exact:
        return {"weights": weights, "plain": script.plain_weights(ranks=4)}
    torch.manual_seed(0)
    before = loss_of(model := script.network(), 0).item()
    nn.utils.vector_to_parameters(weights, model.parameters())
    return {"weights": weights, "fall": before - loss_of(model, 0).item()}


def follow(folder, mistake, *remedies):
    with mock.patch.dict(os.environ):
        said = refusal(folder / "wrong", mistake)
        return said, [outcome(folder / str(number), **remedy) for number, remedy in enumerate(remedies)]


if __name__ == "__main__":
    place, cases = Path(sys.argv[1]), sys.argv[2:]
    dist.init_process_group("gloo")
    results = {case: follow(place / str(number), *ADVICE[case]) for number, case in enumerate(cases)}
    torch.save(results, place / f"{RANK}.pt")
    dist.destroy_process_group()
