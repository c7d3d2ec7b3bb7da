"""The time that ``distribute`` costs in a script's own loop.

usage: python benchmarks/own_loop.py steps [REPEATS] | worker [REPEATS]

steps: ResNet-18 with batch 32 on two processes with a thread each. A step of DiLoCo without an exchange takes turns
with the plain step, and all-reduce with DistributedDataParallel.
worker: the two processes are one worker of DiLoCo, with DDP and with FSDP2 inside, against those two alone.
"""

import contextlib
import io
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from manyhands import Processes, distribute
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.plugins.zoo.models import build
from side_by_side import compare

BATCH, LR = 32, 0.01
resnet18 = partial(build, "resnet18", (3, 32, 32), 10)


@contextlib.contextmanager
def training(strategy: str, count: int, inside: str = "") -> Iterator[Callable[[], float]]:
    """Yields a function that takes a step, and returns its seconds. "plain" and "ddp" use only torch.

    ``inside``: "ddp" or "fsdp", if both processes are one worker.
    """
    torch.manual_seed(dist.get_rank())
    model, inputs, targets = resnet18(), torch.randn(BATCH, 3, 32, 32), torch.randint(10, (BATCH,))
    if inside == "fsdp":
        for module in (*(child for child in model.children() if list(child.parameters())), model):
            fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
    optimizer, run = torch.optim.SGD(model.parameters(), LR, momentum=0.9), None
    if strategy == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif strategy != "plain":
        run = distribute(model, optimizer, strategy, steps=count, ranks_per_worker=2 if inside else 1)
        model = run.model

    def step() -> float:
        dist.barrier()
        start = time.perf_counter()
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        return time.perf_counter() - start

    yield step
    if run:
        run.finish()


def steps(place: ProcessRank, repeats: int, one_worker: bool) -> None:
    count = 2 + repeats + 2
    diloco = f"diloco:period={count - 1}"
    pairs = [(diloco, "plain", ""), ("all-reduce", "ddp", "")]
    if one_worker:
        pairs = [(diloco, "ddp", "ddp"), (diloco, "plain", "fsdp")]
    for strategy, other, inside in pairs:
        output = contextlib.redirect_stdout(io.StringIO() if place.rank else sys.stdout)
        with training(strategy, count, inside) as ours, training(other, count, inside) as theirs, output:
            for step in (ours, theirs) * 2:
                step()
            compare(f"{strategy} against {inside or other}", ours, theirs, repeats, "s")
            ours()  # the first exchange
            ours()
    sys.stdout.flush()


if __name__ == "__main__":
    part, repeats = (sys.argv[1:] or [""])[0], int(sys.argv[2]) if sys.argv[2:] else 0
    if part not in ("steps", "worker"):
        sys.exit(__doc__)
    with ProcessPool(2, Processes(threads=1)) as processes:
        processes.call(steps, repeats or 21, part == "worker")
