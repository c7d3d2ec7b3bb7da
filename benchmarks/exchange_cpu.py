"""The CPU time of DiLoCo's exchange with this checkout and with a git revision; see ``exchange.py --against``.

Each of the two has two ranks on this machine, which run this file. The pairs take turns, so that changes of the
machine's speed affect both alike.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from zipfile import ZipFile
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands import distribute
from manyhands.utils.machine.network import loopback_interface

CHECKOUT = Path(__file__).parents[1]
Ranks = list[subprocess.Popen[str]]


class Adapted(nn.Module):
    """A frozen layer with LoRA of rank 16."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(width, 16, bias=False), nn.Linear(16, width, bias=False))

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + 0.1 * (self.frozen(inputs) + self.adapter(inputs))


MODELS = {
    "25M weights": (lambda width: nn.Linear(width, width), 1024, 24, 1),
    "100,000 weights, 10 tensors": (lambda width: nn.Linear(width, width, bias=False), 100, 10, 20),
    "LoRA, 1.6M weights, 400 tensors": (Adapted, 256, 200, 3),
}
"""a layer, its width, the number of layers, and the exchanges in a turn"""


# ---- at a rank


def turns(name: str, compression: str, count: int) -> Iterator[tuple[float, int]]:
    """For each turn, the CPU seconds of all threads in an exchange, and a checksum of the weights."""
    layer, width, depth, exchanges = MODELS[name]
    torch.manual_seed(0)
    model = nn.Sequential(*(layer(width) for _ in range(depth)))
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=0.01)
    strategy = f"diloco:period=2,outer_momentum=0.5,compression={compression}"  # the default suits only long runs
    run = distribute(model, optimizer, strategy, steps=2 * exchanges * count)
    torch.manual_seed(1 + dist.get_rank())
    both = dist.new_group()  # distribute warns of barriers in the default group

    def step() -> float:
        optimizer.zero_grad(set_to_none=False)
        run.model(torch.randn(1, width)).square().mean().backward()
        dist.barrier(both)
        start = time.process_time()
        optimizer.step()
        return time.process_time() - start

    for _ in range(count):
        periods = [(step(), step()) for _ in range(exchanges)]
        checksum = sum(crc32(parameter.detach().numpy()) for parameter in trained)
        yield median(last - local for local, last in periods), checksum
    run.finish()


def serve() -> None:
    """Read the arguments of `turns` from a line, and wait for another line after each turn."""
    # As on emulated hosts. Otherwise Gloo's thread can interrupt the holder of its lock, and spin for milliseconds.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    dist.init_process_group("gloo")
    for line in sys.stdin:
        for result in turns(*json.loads(line)):
            print(json.dumps(result), flush=True)
            sys.stdin.readline()
        print("null", flush=True)
    dist.destroy_process_group()


# ---- at the command


def export(revision: str, folder: Path) -> None:
    """Write the package of a revision into a folder, and compile its kernels if exchanges use them."""
    archive = folder / "revision.zip"
    if subprocess.run(["git", "archive", "-o", archive, revision, "src", "hatch_build.py"], cwd=CHECKOUT).returncode:
        sys.exit(f"cannot read the revision {revision}")
    with ZipFile(archive) as files:
        files.extractall(folder)
    if any(folder.rglob("quantisation.cpp")):
        subprocess.run([sys.executable, folder / "hatch_build.py"], check=True)


@contextmanager
def ranks_of(checkout: Path) -> Iterator[Ranks]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    shared = {
        "PYTHONPATH": str(checkout / "src"),
        "MANYHANDS_STATUS": "0",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": loopback_interface(),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
    }
    with ExitStack() as ending:
        ranks = []
        for rank in "01":
            command, variables = [sys.executable, __file__], os.environ | shared | {"RANK": rank, "LOCAL_RANK": rank}
            process = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            ranks.append(ending.enter_context(process))
            ending.callback(process.kill)
        yield ranks


def ask(ranks: Ranks, *arguments: object) -> list:
    for rank in ranks:
        print(json.dumps(arguments), file=rank.stdin, flush=True)
    return [json.loads(rank.stdout.readline()) for rank in ranks]


def next_turn(ranks: Ranks) -> tuple[float, tuple[int, ...]]:
    """The mean milliseconds of the ranks, and their checksums."""
    seconds, checksums = zip(*ask(ranks), strict=True)
    return 1e3 * mean(seconds), checksums


def row(theirs: Ranks, ours: Ranks, model: str, compression: str, repeats: int) -> str:
    for ranks in (theirs, ours):
        ask(ranks, model, compression, 1 + repeats)  # the first turn does not count
    results = [(*next_turn(theirs), *next_turn(ours)) for _ in range(repeats)]
    for ranks in (theirs, ours):
        ask(ranks)
    before, their_sums, now, our_sums = zip(*results, strict=True)
    ratios = [new / old for old, new in zip(before, now, strict=True)]
    times = f"{median(before):9.2f} ms{median(now):9.2f} ms"
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    weights = "same bits" if their_sums == our_sums else "differ"
    return f"{model:33}{compression:12}{times}{median(ratios):7.2f}{spread:>15}  {weights}"


def compare_with(revision: str, compressions: Sequence[str], repeats: int) -> None:
    with TemporaryDirectory() as folder:
        export(revision, Path(folder))
        print(f"{'CPU time of an exchange':45}{revision:>12}{'checkout':>12}{'ratio':>7}{'range':>15}  weights")
        with ranks_of(Path(folder)) as theirs, ranks_of(CHECKOUT) as ours:
            for model, compression in product(MODELS, compressions):
                print(row(theirs, ours, model, compression, repeats), flush=True)


if __name__ == "__main__":
    serve()
