"""What ``distribute`` costs with GPT-2's 124 million weights in bfloat16: memory, copies, files, traffic and waits.

usage: python benchmarks/costs.py [memory | gpu | checkpoint | traffic | collectives ...]

It needs Linux, root, 16 GB of memory and the extra dev. torchft's DiLoCo gets a row if that package is installed.
Memory is the resident set of the largest process, and traffic is from the kernel's counters on two emulated hosts. The
GPU is the emulated one of the tests. No figure depends on the machine's speed.
"""

import contextlib
import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers import GPT2Config, GPT2Model

from exchange import with_torchft
from manyhands import Processes, RunView, distribute
from manyhands.clusters.emulated_hosts.counters import read_counters
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.utils.machine import machine_memory

sys.path.append(str(Path(__file__).parents[1] / "tests"))
from allocations import counting_allocations, counting_on_gpu
from hosts import LIBRARIES, on_hosts
from integrations.test_waits import count_collectives

WEIGHTS = 124_439_808
DILOCO = "diloco:period=2,compression=e3m0"
TWO_HOSTS = Processes(threads=1, hosts=2, network="10Gbit/s")


def gpt2(device: torch.device | str = "cpu") -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    with torch.device("meta"):
        model = GPT2Model(GPT2Config(attn_implementation="eager", use_cache=False)).bfloat16().eval()
    for parameter in model.to_empty(device="cpu").parameters():
        nn.init.uniform_(parameter, -0.03, 0.03)
    return model.to(device), torch.optim.AdamW(model.parameters(), fused=True)


def compute_gradient(model: nn.Module, rank: int) -> None:
    """With a single token, so that the activations take no memory."""
    model.zero_grad()
    model(torch.tensor([[rank]]).to(next(model.parameters()).device))[0].square().sum().backward()


@contextlib.contextmanager
def wrapped(way: str, model: nn.Module, optimizer: torch.optim.Optimizer, **options: int) -> Iterator[nn.Module]:
    if way == "plain":
        yield model
    elif way == "DDP":
        yield DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)
    elif way == "torchft":
        with with_torchft(model, optimizer, period=2):
            yield model
    else:
        with distribute(model, optimizer, way, **options) as run:
            yield run.model


def resident_bytes() -> int:
    gc.collect()
    machine_memory.return_freed_memory()
    return machine_memory.used_memory()


def measure_memory(place: ProcessRank, way: str, ranks_per_worker: int) -> tuple[int, int, int]:
    """The bytes after an exchange, the further ones during it, and the numbers written in a step without one."""
    os.environ["LOCAL_WORLD_SIZE"] = str(place.local_world)
    machine_memory.keep_freed_memory(below=2**16)  # otherwise the holes in the heap count
    if way == "torchft":
        import torchft.local_sgd  # noqa: F401 - its code does not count
    model, optimizer = gpt2()
    before = resident_bytes()
    with counting_allocations() as counted, wrapped(way, model, optimizer, ranks_per_worker=ranks_per_worker) as net:
        for step in range(1, 5):
            counted.written = 0
            compute_gradient(net, place.rank)
            machine_memory.forget_peak()
            optimizer.step()
            if step == 3:
                copied = counted.written
        peak, after = machine_memory.peak_memory(), resident_bytes()
    return after - before, peak - after, copied


def memory() -> None:
    print("| way | beyond | bytes per weight | further MB in the optimizer's step | copies of the model in a step |")
    between_hosts = {"DDP": "plain", "all-reduce": "DDP", DILOCO: "plain"}
    if find_spec("torchft"):
        between_hosts["torchft"] = "plain"
    results = {}
    for world, ways in {1: {"plain": "", "single": "plain"}, 2: between_hosts, 4: {DILOCO: "DDP"}}.items():
        per_worker = max(1, world // 2)
        with ProcessPool(world, TWO_HOSTS if world == 2 else Processes(threads=1)) as pool:
            for way, base in ways.items():
                results[way] = torch.tensor(pool.call(measure_memory, way, per_worker)).amax(0)
                if base:
                    kept, peak, copied = (results[way] - results[base]).tolist()
                    figures = f"{kept / WEIGHTS:.1f} | {peak / 1e6:.0f} | {copied / WEIGHTS:.1f}"
                    print(f"| {way}, {world // per_worker} × {per_worker} ranks | {base} | {figures} |", flush=True)


def gpu() -> None:
    def measure(way: str, **options: bool) -> torch.Tensor:
        with counting_on_gpu() as (emulated, counted):
            model, optimizer = gpt2(emulated.device)
            with wrapped(way, model, optimizer, **options) as net:
                for _ in range(2):
                    compute_gradient(net, 0)
                    counted.peak = counted.now
                    optimizer.step()
                return torch.tensor([counted.now, counted.peak - counted.now])

    kept, peak = (measure(DILOCO, offload=True) - measure("plain")).tolist()
    print(f"on the GPU, with offloading: {kept / WEIGHTS:.2f} bytes per weight, and {peak / 1e6:.0f} MB at the peak")


def train(place: ProcessRank, folder: Path, period: int, steps: int, interval: int, ranks_per_worker: int) -> int:
    """After each interval, it evaluates and saves the workers' mean, as Trainer does. Returns the kernel's count."""
    model, optimizer = gpt2()
    interface, strategy = os.environ["GLOO_SOCKET_IFNAME"], f"diloco:period={period},compression=e3m0"
    before = read_counters(interface).sent
    with distribute(model, optimizer, strategy, out=folder / "run", ranks_per_worker=ranks_per_worker) as run:
        for step in range(1, steps + 1):
            compute_gradient(run.model, place.rank)
            optimizer.step()
            if step % interval == 0:
                with run.averaged():
                    run.log(test_loss=0)
                with run.averaged():
                    run.save(folder / f"host-{place.rank // ranks_per_worker}")
    dist.barrier()
    return read_counters(interface).sent - before


def checkpoint() -> None:
    with tempfile.TemporaryDirectory() as folder, ProcessPool(4, Processes(threads=1)) as pool:
        pool.call(train, Path(folder), 1, 1, 1, 4)
        size = sum(file.stat().st_size for file in Path(folder, "host-0").iterdir())
    print(f"checkpoint of a host with four ranks: {size / WEIGHTS:.1f} bytes per weight")


def traffic() -> None:
    with tempfile.TemporaryDirectory() as folder, ProcessPool(2, TWO_HOSTS) as pool:
        sent = sum(pool.call(train, Path(folder), 3, 6, 5, 1))
        reported = RunView.read(Path(folder, "run")).history[-1]["bytes"]
    print(f"bytes sent ÷ bytes reported: {sent / reported:.3f}; each host sent {sent / 2 / WEIGHTS:.1f} per weight")


def collectives() -> None:
    for library in ("lightning", "sft", "dpo"):
        with tempfile.TemporaryDirectory() as folder:
            ours, theirs = on_hosts(Path(folder), count_collectives, library, imported=LIBRARIES)[0].result
        print(f"collectives per micro-batch, {library}: {ours:g}; with its DDP {theirs:g}")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (memory, gpu, checkpoint, traffic, collectives)}
    if not parts.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    for name in sys.argv[1:] or parts:
        parts[name]()
