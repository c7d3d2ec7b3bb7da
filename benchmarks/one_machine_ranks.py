"""The two ranks of one_machine.py. Rank 0 prints the seconds of each way in each turn, as JSON."""

import copy
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

import manyhands as mh
from manyhands.clusters.processes.exchanges import add_up
from manyhands.clusters.processes.shared.group import SharedGroup
from manyhands.utils.machine.machine_memory import keep_freed_memory
from manyhands.utils.machine.network import LOOPBACK, loopback_interface

NUMBERS = (1000, 30_000, 250_000, 2_000_000, 11_000_000)
STEPS = 40


def cnn(first: int, second: int, *head: nn.Module, norm: Callable[[int], nn.Module] = nn.Identity) -> nn.Module:
    layers = []
    for inputs, outputs in ((1, first), (first, second)):
        layers += [nn.Conv2d(inputs, outputs, 3), norm(outputs), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), *head).to(memory_format=torch.channels_last)


MODELS = {
    "small-cnn": lambda: cnn(16, 32, nn.Linear(800, 10)),
    "cnn": lambda: cnn(32, 64, nn.Linear(1600, 128), nn.ReLU(), nn.Linear(128, 10)),
    "batch-norm": lambda: cnn(32, 64, nn.Linear(1600, 128), nn.ReLU(), nn.Linear(128, 10), norm=nn.BatchNorm2d),
    "mlp": lambda: nn.Sequential(
        nn.Flatten(), nn.Linear(784, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 10)
    ),
}


def in_turns(ways: Mapping[str, Callable[[], object]], calls: int, repeats: int) -> dict[str, list[float]]:
    """The seconds for a call of each way. The first turn is a warm-up."""
    seconds: dict[str, list[float]] = {way: [] for way in ways}
    for _ in range(1 + repeats):
        for way, call in ways.items():
            dist.barrier()
            start = time.perf_counter()
            for _ in range(calls):
                call()
            slowest = torch.tensor((time.perf_counter() - start) / calls)
            dist.all_reduce(slowest, dist.ReduceOp.MAX)
            seconds[way].append(float(slowest))
    return {way: times[1:] for way, times in seconds.items()}


def time_script(name: str, repeats: int) -> dict[str, list[float]]:
    dist.init_process_group("gloo")
    keep_freed_memory()  # otherwise chance decides which of the ways needs new pages in every step
    model, inputs, labels = MODELS[name](), torch.randn(64, 1, 28, 28), torch.randint(10, (64,))

    def stepper(wrap: Callable[[nn.Module, torch.optim.Optimizer], nn.Module]) -> Callable[[], None]:
        own = copy.deepcopy(model)
        wrapped = wrap(own, optimizer := torch.optim.Adam(own.parameters(), fused=True))

        def step() -> None:
            optimizer.zero_grad()
            nn.functional.cross_entropy(wrapped(inputs), labels).backward()
            optimizer.step()

        return step

    def distributed(own: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
        runs.append(mh.distribute(own, optimizer))
        return runs[-1].model

    runs: list[mh.DistributedRun] = []
    launched = nn.parallel.DistributedDataParallel  # launch has replaced it by a subclass
    alone = stepper(lambda own, _: own)
    ways = {"one": lambda: dist.get_rank() or (alone(), alone()), "limit": stepper(lambda own, _: own)}
    ways["DDP over Gloo"] = stepper(lambda own, _: launched.__base__(own))
    ways["launch"], ways["distribute"] = stepper(lambda own, _: launched(own)), stepper(distributed)
    seconds = in_turns(ways, STEPS, repeats)
    runs[0].finish()
    return seconds


def time_all_reduce(repeats: int) -> dict[int, dict[str, list[float]]]:
    peers = {}
    if "PMI_RANK" in os.environ:  # mpiexec has started this process
        from mpi4py import MPI

        world = MPI.COMM_WORLD
        os.environ["GLOO_SOCKET_IFNAME"] = loopback_interface()
        store = None if world.rank else dist.TCPStore(LOOPBACK, 0, is_master=True, wait_for_workers=False)
        port = world.bcast(store and store.port)
        dist.init_process_group("gloo", store=store or dist.TCPStore(LOOPBACK, port), rank=world.rank, world_size=2)
        peers["MPICH"] = lambda vector: world.Allreduce(MPI.IN_PLACE, vector.numpy())
    else:
        dist.init_process_group("gloo")
    if not SharedGroup.attach(group := dist.new_group(), is_wanted=True):
        sys.exit("the ranks cannot share memory")
    ways = {"Gloo": dist.all_reduce, "shared memory": partial(add_up, group=group), **peers}
    seconds = {}
    for numbers in NUMBERS:
        calls = {way: partial(call, torch.zeros(numbers)) for way, call in ways.items()}
        seconds[numbers] = in_turns(calls, min(100, max(5, 10**7 // numbers)), repeats)
    return seconds


if __name__ == "__main__":
    torch.set_num_threads(1)
    *arguments, repeats = sys.argv[2:]
    result = {"script": time_script, "all-reduce": time_all_reduce}[sys.argv[1]](*arguments, int(repeats))
    if dist.get_rank() == 0:
        print(json.dumps(result))
