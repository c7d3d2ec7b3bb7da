"""What ``launch --balance`` gains on unequal hosts.

An unchanged DDP script trains a small network with "auto" on emulated hosts at 60 Mbit/s (Linux and root). The hosts
sleep in each step, as if they waited for a GPU. The times include the trials of "auto" and of --balance.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from manyhands import load_task

TOTAL_BATCH = 240


class Hosts(NamedTuple):
    """How long the hosts sleep in a step, by rank."""

    sample_seconds: tuple[float, ...]
    fixed_seconds: tuple[float, ...]
    epochs: int


HOSTS = {
    "two": Hosts((0.0006, 0.0015), (0, 0), epochs=12),
    "fixed": Hosts((0, 0), (0.03, 0.06), epochs=8),
    "eight": Hosts((0.003,) * 3 + (0.006,) * 3 + (0.012,) * 2, (0,) * 8, epochs=2),
}


def train(hosts: Hosts, result: Path, seed: int) -> None:
    """The plain DDP script. Rank 0 writes its time and its final test loss."""
    dist.init_process_group("gloo")
    rank, digits = dist.get_rank(), load_task("mnist-mini/mlp")
    dataset = TensorDataset(digits.train.inputs / 255, digits.train.targets)
    sampler = DistributedSampler(dataset, seed=seed)
    loader = DataLoader(dataset, TOTAL_BATCH // dist.get_world_size(), sampler=sampler)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 96), nn.ReLU(), nn.Linear(96, 10))
    parallel = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, hosts.epochs * len(loader))

    start = time.perf_counter()
    for epoch in range(hosts.epochs):
        sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(parallel(images), labels)
            time.sleep(hosts.fixed_seconds[rank] + len(images) * hosts.sample_seconds[rank])
            loss.backward()
            optimizer.step()
            scheduler.step()
    seconds = time.perf_counter() - start

    if rank == 0:
        with torch.no_grad():
            test_loss = F.cross_entropy(model(digits.test.inputs / 255), digits.test.targets)
        result.write_text(json.dumps({"seconds": seconds, "loss": test_loss.item()}))
    dist.destroy_process_group()


def launch(name: str, options: list[str], seed: int) -> dict[str, float]:
    with TemporaryDirectory() as folder:
        result = Path(folder, "result.json")
        launcher = [sys.executable, "-m", "manyhands", "launch", "--per-host", "1", *options]
        script = [str(Path(__file__).resolve()), name, "--result", str(result), "--seed", str(seed)]
        subprocess.run([*launcher, *script], cwd=folder, check=True)
        return json.loads(result.read_text())


def compare(name: str, seeds: list[int]) -> None:
    """Print the speed of each way, relative to the first."""
    together = ["--hosts", str(len(HOSTS[name].fixed_seconds)), "--emulate", "60Mbit/s", "--strategy", "auto"]
    ways = {"equal batches": together, "--balance": [*together, "--balance"]}
    if name == "two":
        ways = {"the fast host alone": ["--hosts", "1"]} | ways
    rounds = [{way: launch(name, options, seed) for way, options in ways.items()} for seed in seeds]
    for way in ways:
        speeds = [runs[next(iter(ways))]["seconds"] / runs[way]["seconds"] for runs in rounds]
        loss = median(runs[way]["loss"] for runs in rounds)
        spread = f" ({min(speeds):.2f}–{max(speeds):.2f})" if len(seeds) > 1 else ""
        print(f"{name}, {way}: speed {median(speeds):.2f}{spread}, test loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("hosts", nargs="?", choices=list(HOSTS), help="by default, one after the other")
    parser.add_argument("--seed", type=int, nargs="+", default=[0])
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)  # for the ranks
    given = parser.parse_args()
    if given.result:
        train(HOSTS[given.hosts], given.result, *given.seed)
    else:
        os.environ.update(OMP_NUM_THREADS="1", MANYHANDS_STATUS="0")
        for name in [given.hosts] if given.hosts else HOSTS:
            compare(name, given.seed)
