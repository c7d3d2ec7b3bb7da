"""What a second process gains on one machine, through shared memory and over Gloo, beside the limit.

    python benchmarks/one_machine.py tasks [ROW …]     runs of manyhands; needs MNIST, CIFAR-10 and Keras
    python benchmarks/one_machine.py scripts [ROW …]   an unchanged DDP script under launch, and distribute
    python benchmarks/one_machine.py all-reduce        the operation alone; for MPICH, install it and mpi4py
    python benchmarks/one_machine.py crowded           more processes than cores, and beside a busy program

The limit is the speed of the same two processes if they exchange nothing. All ways take turns in one run, and each
process has one thread. A row shows the median speedup over one process, and the median share of the limit.
"""

import argparse
import json
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import manyhands as mh
from manyhands.clusters.processes.connected_node import ConnectedNode
from manyhands.clusters.processes.shared.group import shared_group
from manyhands.clusters.processes.start.pool import ProcessPool

HERE = Path(__file__).parent
RANKS = HERE / "one_machine_ranks.py"
COMMON = {"strategy": "all-reduce", "epochs": 1, "test_samples": 100, "evaluate_early": False, "device": "cpu"}
PROJECT_3 = {"batch_size": 64, "samples": 12_800, "kernels": "torch"}
ZERO = {"task": "mnist-mini/cnn", "samples": 2048, "strategy": "zero", "kernels": "torch"}
TASKS = {
    "project-2": {"task": "cifar10/quicknet:width=32", "batch_size": 100, "samples": 4000},
    "project-3": {"task": f"{HERE.parent}/examples/torch_mnist.py:task", **PROJECT_3},
    "project-3-keras": {"task": f"{HERE.parent}/examples/keras_mnist.py:task", **PROJECT_3},
    "mnist/cnn": {"task": "mnist/cnn", "samples": 6400},
    "mnist/mlp": {"task": "mnist/mlp", "samples": 60_000, "optimizer": "adamw"},
    "cifar10/resnet20": {"task": "cifar10/resnet20", "samples": 1024},
    "zero": ZERO,
    "zero-16": {**ZERO, "batch_size": 16},
    "zero-128": {**ZERO, "batch_size": 128, "samples": 3840},
    "gossip": {"task": "mnist/cnn", "samples": 6400, "strategy": "gossip"},
}
SLICED = ("mnist/cnn", "mnist/mlp")
CROWDED = [("all-reduce", 2, True), ("all-reduce", 8, False)]
CROWDED += [(strategy, 4, False) for strategy in ("all-reduce", "gossip", "zero", "parameter-server")]
SCRIPTS = ("small-cnn", "cnn", "batch-norm", "mlp")


class NoExchange(mh.Strategy):
    async def worker(self, node: mh.Node) -> None:
        async for batch in node.batches():
            node.step(await node.gradient(batch))


class SlicedUpdate(mh.Strategy):
    """Each process updates only its half of the weights. manyhands does not, because this shows too little gain."""

    async def worker(self, node: mh.Node) -> None:
        halves = node.parameters.tensor_split(2)
        own = halves[node.place]
        state, mean = node.optimizer.init(own), own.clone()
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            if not (isinstance(node, ConnectedNode) and (shared := shared_group(node.links.groups[node.workers]))):
                node.step(gradient)  # in a simulated trial
                continue
            node.applied("optimizer")
            shared.reduce_scatter(gradient.tensor_split(2), mean)
            node.optimizer.step_all(own, mean, state, node.lr, None, [own.shape])
            shared.all_gather(halves)


def show(row: str, seconds: Mapping[str, Sequence[float]]) -> None:
    """Print a row. ``seconds``: of each way for the same number of samples, by turn."""
    cells = []
    for way in (way for way in seconds if way != "one"):
        speedups = [one / own for one, own in zip(seconds["one"], seconds[way], strict=True)]
        shares = [limit / own for limit, own in zip(seconds["limit"], seconds[way], strict=True)]
        share = f" = {median(shares):.2f} ({min(shares):.2f}–{max(shares):.2f})"
        cells.append(f"{way} {median(speedups):.2f}{'' if way == 'limit' else share}")
    print(f"{row:<17} {median(seconds['one']):5.2f} s   {'   '.join(cells)}", flush=True)


def train_in_turns(ways: Mapping[str, mh.Specification], pool: ProcessPool, repeats: int) -> dict[str, list[float]]:
    """The seconds of training of each way. The first turn is a warm-up."""
    seconds: dict[str, list[float]] = {way: [] for way in ways}
    for _ in range(1 + repeats):
        for way, specification in ways.items():
            with TemporaryDirectory() as folder:
                run = mh.train(specification, out=folder, pool=pool, quiet=True)
                seconds[way].append(mh.RunView.read(run).history[-1]["seconds"])
    return {way: times[1:] for way, times in seconds.items()}


def time_tasks(rows: Sequence[str], repeats: int) -> None:
    cluster = mh.Processes(threads=1)
    with ProcessPool(2, cluster) as pool:
        for row in rows or TASKS:
            two = mh.Specification(**COMMON | TASKS[row], cluster=cluster, workers=2)
            ways = {
                "one": replace(two, strategy="single", workers=1),
                "limit": replace(two, strategy=NoExchange()),
                "shared memory": two,
                "Gloo": replace(two, cluster=replace(cluster, transport="gloo")),
            }
            if row in SLICED:
                ways["slices"] = replace(two, strategy=SlicedUpdate())
            show(row, train_in_turns(ways, pool, repeats))


def time_crowded(_: Sequence[str], repeats: int) -> None:
    with ProcessPool(8, cluster := mh.Processes(threads=1)) as pool:
        for strategy, workers, has_neighbour in CROWDED:
            shared = mh.Specification(
                **COMMON | {"strategy": strategy}, task="mnist/cnn", samples=3200, workers=workers
            )
            ways = {way: replace(shared, cluster=replace(cluster, transport=way)) for way in ("auto", "gloo")}
            with subprocess.Popen([sys.executable, "-c", f"while {has_neighbour}: pass"]) as neighbour:
                try:
                    seconds = train_in_turns(ways, pool, repeats)
                finally:
                    neighbour.kill()
            beside = ", beside a busy program" if has_neighbour else ""
            ratio = median(seconds["auto"]) / median(seconds["gloo"])
            print(f"{strategy} on {workers} processes{beside}: {ratio:.2f} times as long as over Gloo", flush=True)


def run_ranks(launcher: Sequence[str], *arguments: str) -> dict:
    printed = subprocess.run([*launcher, str(RANKS), *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout
    return json.loads(printed.splitlines()[-1])


def launch(*options: str) -> list[str]:
    return [sys.executable, "-m", "manyhands", "launch", "--quiet", "--hosts", "1", "--per-host", "2", *options]


def time_scripts(rows: Sequence[str], repeats: int) -> None:
    for row in rows or SCRIPTS:
        show(row, run_ranks(launch("--strategy", "all-reduce"), "script", row, str(repeats)))


def time_all_reduce(_: Sequence[str], repeats: int) -> None:
    has_mpi = shutil.which("mpiexec") and find_spec("mpi4py")
    launcher = ["mpiexec", "-n", "2", sys.executable] if has_mpi else launch()
    for numbers, seconds in run_ranks(launcher, "all-reduce", str(repeats)).items():
        cells = [f"{way} {1000 * median(times):.3g} ms" for way, times in seconds.items()]
        gain = median(seconds["Gloo"]) / median(seconds["shared memory"])
        print(f"{int(numbers):>10,} numbers   {'   '.join(cells)}   {gain:.1f} times as fast as Gloo")


if __name__ == "__main__":
    parts = {"tasks": time_tasks, "scripts": time_scripts, "all-reduce": time_all_reduce, "crowded": time_crowded}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: all of {', '.join([*TASKS, *SCRIPTS])}")
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    parts[options.part](options.rows, options.repeats)
