"""How long DiLoCo's exchange takes, compared with the time that the link needs for the weights in float32.

usage: python benchmarks/exchange.py [--hosts 2] [--network 1Gbit/s] [--repeats 7] [COMPRESSION ...]
       python benchmarks/exchange.py --against REVISION [--repeats 7] [COMPRESSION ...]

A script's own loop trains 25 million weights with ``distribute`` on emulated hosts, with one thread each (Linux and
root). The exchange is an optimizer step that ends a period, minus one that does not. The row "torchft" is the DiLoCo of
torchft over Gloo, if that package is installed; its quantisation needs a GPU.

With --against, it compares the CPU time of an exchange with that of a git revision, for three models. This needs
Linux, but not root.
"""

import argparse
import contextlib
import os
import socket
import statistics
import time
from collections.abc import Iterator
from importlib.util import find_spec

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import SGD

from exchange_cpu import compare_with
from manyhands import Processes, distribute
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.utils.config.units import bytes_per_second

LAYERS, WIDTH = 24, 1024
WEIGHTS = LAYERS * (WIDTH + 1) * WIDTH
COMPRESSIONS = ("none", "bf16", "int8", "int8:reduce=slices", "e3m0", "top-k:0.01")
PERIOD = 2
LIGHTHOUSE_PORT = 29510


@contextlib.contextmanager
def with_manyhands(model: nn.Module, optimizer: SGD, compression: str, steps: int) -> Iterator[nn.Module]:
    strategy = f"diloco:period={PERIOD},outer_momentum=0.5,compression={compression}"  # the default needs long runs
    run = distribute(model, optimizer, strategy, steps=steps)
    yield run.model
    run.finish()


@contextlib.contextmanager
def with_torchft(model: nn.Module, optimizer: SGD, period: int = PERIOD) -> Iterator[nn.Module]:
    """Each host is a replica group, and the first also runs the lighthouse."""
    os.environ.update(TORCHFT_USE_OTEL="false", RUST_LOG="error")
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    rank, world = dist.get_rank(), dist.get_world_size()
    interface = psutil.net_if_addrs()[os.environ["GLOO_SOCKET_IFNAME"]]
    address = next(entry.address for entry in interface if entry.family == socket.AF_INET)
    lighthouse = LighthouseServer(f"{address}:{LIGHTHOUSE_PORT}", min_replicas=world) if rank == 0 else None
    dist.broadcast_object_list(first := [address])
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=world,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{first[0]}:{LIGHTHOUSE_PORT}",
        replica_id=str(rank),
        hostname=address,
        init_sync=False,
    )
    outer = SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    with DiLoCo(manager, [model], optimizer, outer, sync_every=period, pin_memory=False):
        yield model
    dist.barrier()
    manager.shutdown()
    if lighthouse:
        lighthouse.shutdown()


def exchanges(place: ProcessRank, name: str, repeats: int) -> tuple[list[float], float]:
    """The seconds of each exchange but the first, and the bytes that this host sends in one."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    optimizer, steps = SGD(model.parameters(), lr=0.01), PERIOD * (1 + repeats)
    torch.manual_seed(1 + place.rank)
    seconds, sent = [], []
    with with_torchft(model, optimizer) if name == "torchft" else with_manyhands(model, optimizer, name, steps) as net:
        for _ in range(steps):
            optimizer.zero_grad()
            net(torch.randn(4, WIDTH)).square().sum().backward()
            dist.barrier()
            start = time.perf_counter()
            optimizer.step()
            dist.barrier()
            seconds.append(time.perf_counter() - start)
            sent.append(psutil.net_io_counters(pernic=True)[os.environ["GLOO_SOCKET_IFNAME"]].bytes_sent)
    local_step = statistics.median(seconds[PERIOD::PERIOD])
    return [step - local_step for step in seconds[2 * PERIOD - 1 :: PERIOD]], sent[-1] - sent[-1 - PERIOD]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="COMPRESSION", help="or torchft")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--network", default="1Gbit/s")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--against", metavar="REVISION")
    options = parser.parse_args()
    if options.against:
        compare_with(options.against, options.names or ("int8", "e3m0"), options.repeats)
        return
    names = options.names or [*COMPRESSIONS, *(["torchft"] if find_spec("torchft") else [])]
    cluster, hosts = Processes(threads=1, hosts=options.hosts, network=options.network), options.hosts
    link = 2 * (hosts - 1) / hosts * 4 * WEIGHTS / bytes_per_second(options.network.partition(",")[0])
    print(f"{WEIGHTS:,} weights on {hosts} hosts at {options.network}: the link needs {link:.2f} s for float32")
    print(f"{'':20}{'MB sent':>8}{'median':>10}{'range':>16}{'÷ link':>8}")
    with ProcessPool(hosts, cluster) as pool:
        for name in names:
            seconds, sent = pool.call(exchanges, name, options.repeats)[0]
            median, spread = statistics.median(seconds), f"{min(seconds):.2f} to {max(seconds):.2f} s"
            print(f"{name:20}{sent / 1e6:8.1f}{median:8.2f} s{spread:>16}{median / link:8.2f}", flush=True)


if __name__ == "__main__":
    main()
