"""What a federation of real sites costs: the time of a round with a small model, and the memory for a large one.

usage: python benchmarks/sites.py [--sites 20] [--large-sites 4] [--megabytes 100] [--strategy fedavg]

The server and each site are processes on this machine, connected by TLS on the loopback interface. Each site takes one
step per round, so a round is almost only overhead. Its time is real time, and includes the test at every site and the
checkpoint. The server's memory is its peak resident size, less that before the run. Each site of the large model needs
several times its size. It runs on Linux and macOS, and prints JSON.
"""

import argparse
import json
import multiprocessing
import resource
import socket
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from datetime import timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import torch
from torch import nn

from manyhands import RunView, Sites, Specification, Task, join, train
from manyhands.plugins.sites.invitations import Keys
from manyhands.runs.environment import hardware
from manyhands.strategies import parse_strategy
from manyhands.utils.system import terminal
from manyhands.utils.system.network import LOOPBACK

INPUTS, CLASSES, SAMPLES = 784, 10, 8
SMALL = 32
"""hidden units of the small model, which has 0.1 MB"""


def network(width: int) -> nn.Module:
    return nn.Sequential(nn.Linear(INPUTS, width), nn.ReLU(), nn.Linear(width, CLASSES))


def bytes_of(width: int) -> int:
    return 4 * ((INPUTS + 1 + CLASSES) * width + CLASSES)


def site(invitation: Path, width: int, seed: int) -> None:
    torch.set_num_threads(1)
    samples = torch.randn(SAMPLES, INPUTS, generator=torch.Generator().manual_seed(seed)), torch.arange(SAMPLES)
    with terminal.silenced(True):
        join(invitation, task=Task(model=partial(network, width), train=samples, test=samples, classes=CLASSES))


def server(specification: Specification, width: int, out: Path) -> tuple[list[float], int]:
    """The seconds of each round after the first, and the bytes of memory."""
    torch.set_num_threads(1)
    before, ends = psutil.Process().memory_info().rss, list[float]()
    with terminal.silenced(True):
        task = Task(model=partial(network, width))
        train(specification, task=task, out=out, observer=lambda row: ends.append(time.perf_counter()))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return [end - start for start, end in pairwise(ends[1:])], peak - before


def measure(strategy: str, sites: int, width: int, rounds: int) -> dict[str, Any]:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["manyhands.lab"])  # torch is imported once, not by each site
    with TemporaryDirectory() as scratch, ProcessPoolExecutor(sites + 1, context, max_tasks_per_child=1) as pool:
        folder = Path(scratch)
        with socket.create_server((LOOPBACK, 0)) as free:
            port = free.getsockname()[1]
        invitations = [folder / f"site-{number}.invite" for number in range(sites)]
        for file in invitations:
            Keys(folder / "keys").invite(file.stem, {"host": LOOPBACK, "port": port}, timedelta(1), file)
        specification = Specification(
            strategy=parse_strategy(strategy),
            cluster=Sites(keys=str(folder / "keys")),
            rounds=rounds,
            evaluate_every=1,
            batch_size=SAMPLES,
            lr=0.001,
        )
        served = pool.submit(server, specification, width, folder / "run")
        joined = [pool.submit(site, file, width, seed) for seed, file in enumerate(invitations)]
        for done in as_completed([served, *joined]):
            if error := done.exception():
                for process in multiprocessing.active_children():  # they would wait for the one that has failed
                    process.kill()
                raise error
        seconds, memory = served.result()
        missed = sum(one["missed"] for one in RunView.read(folder / "run").sites["sites"])
    return {
        "sites": sites,
        "model, MB": round(bytes_of(width) / 1e6, 1),
        "missed replies": missed,
        "seconds per round": {of.__name__: round(of(seconds), 3) for of in (min, statistics.median, max)},
        "memory of the server, MB": round(memory / 1e6),
        "in models per site": round(memory / bytes_of(width) / sites, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="*", default=[20], help="numbers of sites with the small model")
    parser.add_argument("--large-sites", type=int, nargs="*", default=[4], help="the same with the large one")
    parser.add_argument("--megabytes", type=float, default=100, help="of the large model")
    parser.add_argument("--strategy", default="fedavg", help="a federated one")
    options = parser.parse_args()
    large = round(options.megabytes * 1e6 / (bytes_of(1) - bytes_of(0)))
    print(json.dumps({"hardware": hardware(), "strategy": options.strategy}))
    for sites in options.sites:
        figures = measure(options.strategy, sites, SMALL, rounds=31)
        del figures["in models per site"]  # libraries and threads need more than such a model
        print(json.dumps(figures), flush=True)
    for sites in options.large_sites:
        print(json.dumps(measure(options.strategy, sites, large, rounds=3)), flush=True)


if __name__ == "__main__":
    main()
