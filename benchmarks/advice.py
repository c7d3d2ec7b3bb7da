"""Whether ``manyhands advise`` holds in three scripts with their own loops and stopwatch, on two emulated hosts.

usage: python benchmarks/advice.py run|task FOLDER [SCRIPT …]      the scripts are gpt, cnn and mlp

It needs Linux, root, two idle cores, and the datasets of Shakespeare and CIFAR-10. The results are in
docs/evidence/predictions.md.

``run`` checks the step times of ``advise --run``, in seven minutes. ``task`` checks the times
and recommendations of ``advise --task``, in half an hour. FOLDER keeps the searches, which take 19 minutes.
"""

import json
import shutil
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from itertools import product
from math import inf
from pathlib import Path
from statistics import fmean

import torch

from advice_scripts import SCRIPTS, Timing, timed
from manyhands import Processes, advise
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.utils.config.units import bytes_per_second

FAST, SLOW = NETWORKS = ("1Gbit/s", "100Mbit/s")
STRATEGIES = tuple(f"local-sgd:period={period},compression=bf16" for period in (16, 64))
"""that advise may choose, besides one worker and DDP"""
STREAMING = "streaming-sgd"
"""whose step time is checked too"""
SEEDS = (77, 78)
"""of the scripts' weights and batches; advise never uses them"""
ROUNDS, RECORDED, TIMED = 4, 4.0, 1.0
"""how often a script is recorded and then timed, and the least seconds of each"""
PATIENCE = 3
"""how many times the advised time a training may take"""


def on_rank(_: ProcessRank, *arguments: object) -> Timing:
    return timed(*arguments)


@dataclass(frozen=True)
class Hosts:
    """Runs one of the scripts."""

    pool: ProcessPool
    script: str

    def train(self, strategy: str | None, network: str, lr: float, seed: int, seconds: float) -> list[Timing]:
        """The timings of both hosts."""
        hosts = Processes(hosts=2, network=network, threads=1)
        return self.pool.call(on_rank, self.script, strategy, lr, seed, seconds, nodes=2, options=hosts)

    def record(self, out: Path) -> None:
        """Let one process write the folder for ``advise --run``."""
        shutil.rmtree(out, ignore_errors=True)
        arguments = self.script, "all-reduce", SCRIPTS[self.script].lr, SEEDS[0], RECORDED, out
        self.pool.call(on_rank, *arguments, nodes=1, options=Processes(hosts=1, network=FAST, threads=1))


def check_run(hosts: Hosts, folder: Path) -> None:
    """Recording and timing take turns, because the speed of a virtual core changes within seconds."""
    pairs = defaultdict[tuple[str, str], list[tuple[float, float]]](list)
    for _ in range(ROUNDS):
        hosts.record(folder / "run")
        for network, strategy in product(NETWORKS, (STRATEGIES[0], STREAMING)):
            advice = advise(
                run=folder / "run",
                hosts=2,
                network=network,
                strategy=[strategy],
                batch_size=SCRIPTS[hosts.script].batch_size,
                intervals=SCRIPTS[hosts.script].spacing,
                out=folder / "of-run",
            )
            for way in advice.ways[2 if strategy == STREAMING else 1 :]:  # one worker and DDP come first
                timing, _ = hosts.train(way["strategy"], network, SCRIPTS[hosts.script].lr, SEEDS[0], TIMED)
                pairs[network, way["label"]].append((way["step_seconds"]["value"], timing.step_seconds))
    for (network, label), rounds in pairs.items():
        predicted, real = map(fmean, zip(*rounds, strict=True))
        ratios = [said / measured for said, measured in rounds]
        spread = f"{error(min(ratios))} to {error(max(ratios))}"
        row(hosts.script, network, label, f"{1e3 * real:.1f} ms", error(predicted / real, 0.1), spread)


def search(name: str, out: Path) -> dict:
    """The answer of ``advise --task`` on the slow network. Its chart has the times on the fast one."""
    script, task = SCRIPTS[name], f"{Path(__file__).with_name('advice_scripts.py')}:{name}_task"
    options = {"task": task, "hosts": 2, "network": SLOW, "target": script.target, "budget": script.budget}
    options |= {"batch-size": script.batch_size, "lr": script.lr, "out": out}
    words = [word for option, value in options.items() for word in (f"--{option}", str(value))]
    command = [sys.executable, "-m", "manyhands", "advise", *words, "--strategy", *STRATEGIES, "--json", "--quiet"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def seconds_to_target(hosts: Hosts, way: dict) -> dict[str, list[float]]:
    """By network and seed. A seed learns the same on both networks, so it trains to the target only on the fast one."""
    limit = PATIENCE * way["training_seconds"]["value"]
    if way["workers"] == 1:
        timings = hosts.train(None, FAST, way["lr"], SEEDS[0], limit)
        alone = [timing.step_seconds * (timing.steps or inf) for timing in timings]
        return {FAST: alone, SLOW: alone}
    seconds: dict[str, list[float]] = {FAST: [], SLOW: []}
    for seed in SEEDS:
        fast, _ = hosts.train(way["strategy"], FAST, way["lr"], seed, limit)
        slow, _ = hosts.train(way["strategy"], SLOW, way["lr"], seed, RECORDED)
        for network, timing in ((FAST, fast), (SLOW, slow)):
            seconds[network].append(timing.step_seconds * (fast.steps or inf))
    return seconds


def check_task(hosts: Hosts, folder: Path) -> None:
    advice = search(hosts.script, folder / "task")
    if not (advice["recommendation"] and (chart := advice["by_bandwidth"])):
        row(hosts.script, "", advice["sentence"])
        return
    real = [seconds_to_target(hosts, way) for way in advice["ways"]]
    for network, (place, way) in product(NETWORKS, enumerate(advice["ways"])):
        column = chart["bandwidths"].index(8 * bytes_per_second(network))
        seconds, best = real[place][network], min(fmean(times[network]) for times in real)
        is_chosen = place == chart["choices"][column]
        row(
            hosts.script,
            network,
            f"**{way['label']}**" if is_chosen else way["label"],
            " and ".join(f"{time:.0f}" for time in seconds) + " s",
            error(chart["settings"][place]["seconds"][column] / fmean(seconds), 0.25),
            error(fmean(seconds) / best, 0.1) if is_chosen else "",
        )


def error(ratio: float, bound: float = inf) -> str:
    """In bold if it is beyond the bound."""
    text = f"{100 * (ratio - 1):+.0f} %".replace("-", "−")
    return f"**{text}**" if abs(ratio - 1) > bound else text


def row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


CHECKS = {
    "run": (check_run, ("real step", "error", "in single rounds")),
    "task": (check_task, ("real time to the target", "error", "behind the best")),
}


def main(check_name: str, folder: Path, scripts: list[str]) -> None:
    torch.set_num_threads(1)
    check, columns = CHECKS[check_name]
    row("script", "network", "way", *columns)
    print("|---" * (3 + len(columns)) + "|", flush=True)
    with ProcessPool(2, Processes(hosts=2, network=FAST, threads=1)) as pool:
        for script in scripts:
            check(Hosts(pool, script), folder / script)


if __name__ == "__main__":
    if len(sys.argv) < 3 or sys.argv[1] not in CHECKS or not set(sys.argv[3:]) <= set(SCRIPTS):
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]).absolute(), sys.argv[3:] or list(SCRIPTS))
