"""What tests run in worker processes, which import it from here."""

import gc
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands.clusters.emulated_hosts.hosts import here
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.nodes.node import Node
from manyhands.strategies import LocalSGD
from manyhands.utils.errors import UserError


def whoami(place: ProcessRank, word: str) -> tuple[str, int, int, int]:
    return word, place.rank, place.world, os.getpid()


def total(place: ProcessRank, numbers: int) -> float:
    """The sum over all processes of their ranks, by an all-reduce of a vector."""
    vector = torch.full((numbers,), float(place.rank))
    dist.all_reduce(vector)
    assert torch.equal(vector, vector[0].expand(numbers))
    return float(vector[0])


def total_and_bytes(place: ProcessRank, numbers: int) -> tuple[float, int, int]:
    """The sum, and the bytes that this process's host sent and received for it."""
    host = here()
    assert host is not None
    dist.barrier()
    before = host.count()
    result = total(place, numbers)
    dist.barrier()
    after = host.count()
    return result, after[0] - before[0], after[1] - before[1]


def surroundings(place: ProcessRank) -> dict[str, object]:
    """What a process can see of the host that it lives on."""
    host = here()
    assert host is not None
    return {
        "pid": os.getpid(),
        "namespace": os.stat("/proc/self/ns/net").st_ino,
        "interfaces": sorted(name for _, name in socket.if_nameindex()),
        "address": host.address,
        "cores": sorted(os.sched_getaffinity(0)),
        "groups": [os.getpid() in map(int, Path(path).read_text().split()) for path in host.groups],
        "local": (place.local_rank, place.local_world),
        "threads": torch.get_num_threads(),
    }


def variable(_: ProcessRank, name: str) -> str | None:
    return os.environ.get(name)


def holdings(_: ProcessRank) -> tuple[int, int]:
    """How many threads and open files this process has."""
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))


def collector_visits_torch(_: ProcessRank) -> bool:
    return any(each is vars(torch) for each in gc.get_objects())


def fail(place: ProcessRank, rank: int) -> None:
    """One fails; the others wait for it."""
    if place.rank == rank:
        raise ZeroDivisionError("a defect")
    dist.barrier()


def refuse(place: ProcessRank, rank: int) -> None:
    if place.rank == rank:
        raise UserError("--what is wrong: take another")
    dist.barrier()


class Deadlock(LocalSGD):
    """Both workers wait for the other."""

    async def worker(self, node: Node) -> None:
        async for _ in node.epochs():
            await node.receive(1 - node.rank)  # here


class OneStepMore(LocalSGD):
    """Worker 0 wants a mean gradient, and the other one takes no part in it."""

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            if node.rank == 0:
                await node.mean_gradient(batch)  # here
            else:
                await node.receive(0)  # here


def hold_the_gil(seconds: float) -> None:
    """Compute, and let no other thread run, as a long call of an extension does."""
    usual, end = sys.getswitchinterval(), time.monotonic() + seconds
    sys.setswitchinterval(10 * seconds)
    while time.monotonic() < end:
        pass
    sys.setswitchinterval(usual)


class LongEpoch(LocalSGD):
    """Worker 0 computes for longer than the test's timeout and cannot send beats, while the other one waits for it."""

    async def worker(self, node: Node) -> None:
        async for _ in node.epochs():
            if node.rank == 0:
                hold_the_gil(1.5)
                await node.send(1)
            else:
                await node.receive(0)  # here


def die(place: ProcessRank, rank: int) -> None:
    if place.rank == rank:
        os.kill(os.getpid(), 9)
    dist.barrier()


def normed() -> nn.Module:
    """A small network for images of 8 × 8, with batch norm."""
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 4))


class Slow(nn.Linear):
    """Needs a while to evaluate 100 samples."""

    def __init__(self) -> None:
        super().__init__(6, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        time.sleep(0.0 if self.training else 0.05)
        return super().forward(inputs)


class SlowToTrain(Slow):
    """Also needs a while for each training step."""

    def forward(self, inputs: Tensor) -> Tensor:
        time.sleep(0.05 if self.training else 0.0)
        return super().forward(inputs)
