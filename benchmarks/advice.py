"""Whether ``manyhands advise --budget`` finds the fastest setting, and whether real runs agree with it.

    python benchmarks/advice.py grid FOLDER [TASK …]     compares it with a full grid, in processor time
    python benchmarks/advice.py hosts FOLDER [TASK …]    runs its finalists on emulated hosts; needs root

The tasks are cnn, gpt and non-iid. FOLDER keeps the results, so ``grid`` continues after an interruption.
"""

import json
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from itertools import product
from math import inf, sqrt
from pathlib import Path
from statistics import fmean, median

from manyhands import Processes, RunView, Specification, load_task, train
from manyhands.advice.advisor import advise
from manyhands.advice.budget import Budget
from manyhands.advice.question import Device, Question
from manyhands.advice.settings import Setting
from manyhands.advice.throughput import ThroughputModel
from manyhands.advice.trials import Trial, Trials
from manyhands.clusters.processes.pool import ProcessPool
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.runs.reading import find_runs
from manyhands.runs.targets import crossing
from manyhands.strategies import parse_strategy
from manyhands.studies.networks import parse_network
from manyhands.trainer.specification import read_specification

NETWORKS, WORKERS = ("10Mbit/s", "100Mbit/s", "10Gbit/s"), (1, 2, 4)
GRID_SEEDS, JUDGING_SEEDS, JUDGED = (1000,), range(2000, 2006), 3
"""The grid's best few settings and the recommendation are judged with seeds that have chosen none of them."""
SHARE, FIRST_BUDGET = 0.19, 60
"""An advice gets this share of the grid's cost. A first advice, on another network, sets the target."""
REAL_NETWORK, REAL_SEEDS, REAL_BUDGET = "100Mbit/s", 3, 120
REAL_REPEATS = 5
"""A real run takes less than a second, and the speed of a virtual core changes from one second to the next."""

Cell = tuple[Setting, float]
"""with its learning rate"""


@dataclass(frozen=True, kw_only=True)
class Case:
    task: str
    options: dict
    rates: tuple[float, ...]
    """of the grid"""


CASES = {
    "cnn": Case(
        task=f"{Path(__file__).parents[1] / 'examples' / 'digits.py'}:task",
        options={"batch_size": 32, "samples": 2400, "epochs": 3},
        rates=(0.006, 0.012, 0.024, 0.048),
    ),
    "gpt": Case(
        task="shakespeare/gpt:layers=2,width=32,heads=2,context=32",
        options={"batch_size": 8, "samples": 1280, "epochs": 3, "optimizer": "adamw", "lr": 0.003},
        rates=(0.003, 0.006, 0.012, 0.024),
    ),
    "non-iid": Case(
        task="mnist-mini/lenet5",
        options={"batch_size": 32, "samples": 1600, "epochs": 8, "partition": "dirichlet:0.3"},
        rates=(0.05, 0.1, 0.2, 0.4),
    ),
}


class Grid:
    """Each run is trained once, until the target, and then timed on each network: all strategies are synchronous."""

    def __init__(self, case: Case, target: float, profile: Path, folder: Path) -> None:
        base = Specification(task=case.task, **case.options)
        question = Question(
            task=load_task(case.task),
            base=base,
            network=parse_network(NETWORKS[0]),
            workers=WORKERS,
            batch_sizes=(base.batch_size,),
        )
        device = Device(name=str(profile), profile=DeviceProfile.load(str(profile)))
        self.paces = {
            one: ThroughputModel(replace(question, network=parse_network(one)), device).here for one in NETWORKS
        }
        self.cells = list(product(question.settings(), case.rates))
        self._target, self._samples, self._file = target, base.total * question.samples, folder / "grid.jsonl"
        eager = device.profile.measured["kernels"] == "torch"
        self._trials = Trials(question=question, device=device, folder=folder / "run", budget=Budget(1), eager=eager)
        self._file.touch()
        self._known = {row["run"]: row for row in map(json.loads, self._file.read_text().splitlines())}

    def run(self, cell: Cell, seed: int) -> dict:
        """The samples to the target, and the processor seconds that it took to find them."""
        setting, lr = cell
        if (key := f"{setting}, lr {lr:g}, seed {seed}, target {self._target}") not in self._known:
            most = self._samples * sqrt(setting.workers)
            spacing = max(1, round(most / setting.total_batch / 20))
            trial = Trial(setting=setting, lr=lr, seed=seed, target=self._target, spacing=spacing, most_samples=most)
            start = time.process_time()
            outcome = self._trials.run(trial, inf)
            row = {"run": key, "samples": outcome.samples if outcome.reached else None}
            self._known[key] = row | {"cost": time.process_time() - start}
            with self._file.open("a") as file:
                print(json.dumps(self._known[key]), file=file)
            shutil.rmtree(self._trials.folder)
        return self._known[key]

    def seconds(self, cell: Cell, network: str, seeds: tuple[int, ...] | range) -> float:
        """The mean time to the target; infinite if a seed misses it."""
        return fmean(self.run(cell, seed)["samples"] or inf for seed in seeds) * self.paces[network][cell[0]]

    def cost(self) -> float:
        return sum(self.run(cell, seed)["cost"] for seed in GRID_SEEDS for cell in self.cells)


def advised(case: Case, network: str, seconds: float, folder: Path) -> dict:
    """All networks have the same measured step, but share no run."""
    if not (file := folder / f"{network.partition('/')[0]}.json").exists():
        shutil.rmtree(folder / "advice" / "study", ignore_errors=True)
        budget, out = Budget(seconds, time.process_time), folder / "advice"
        advice = advise(case.task, budget=budget, workers=WORKERS, network=network, out=out, **case.options)
        file.write_text(json.dumps(advice.content | {"cost": budget.spent}))
    return json.loads(file.read_text())


def against_grid(name: str, folder: Path) -> None:
    case = CASES[name]
    target = advised(case, "1Gbit/s", FIRST_BUDGET, folder)["target"]
    grid = Grid(case, target, next(folder.glob("advice/profile-*.json")), folder)
    print(f"{name}, target {target}: {len(grid.cells) * len(GRID_SEEDS)} runs of the grid took {grid.cost():.0f} s")
    budget = SHARE * grid.cost()
    for network in NETWORKS:
        advice = advised(case, network, budget, folder)
        if not (chosen := advice["recommendation"]):
            print(f"| {name} | {network} | {advice['sentence']} |")
            continue
        assert advice["target"] == target
        own = Setting(parse_strategy(chosen["strategy"]), chosen["workers"], chosen["batch_size"]), chosen["lr"]
        times = {cell: grid.seconds(cell, network, GRID_SEEDS) for cell in grid.cells}
        judged = {cell: grid.seconds(cell, network, JUDGING_SEEDS) for cell in sorted(times, key=times.get)[:JUDGED]}
        best = min(judged, key=judged.get)
        cells = [f"{setting.label} ×{setting.workers}, {lr:g}" for setting, lr in (own, best)]
        excess, cost = grid.seconds(own, network, JUDGING_SEEDS) / judged[best] - 1, advice["cost"]
        print(
            f"| {name} | {network} | {' | '.join(cells)} | {excess:+.0%} | {cost / grid.cost():.0%} | "
            f"{cost:.0f} of {budget:.0f} s |",
            flush=True,
        )


def on_hosts(name: str, folder: Path) -> None:
    """Each host needs a core, so there are two. The command is timed from outside, with the start of Python."""
    case, out = CASES[name], folder / f"hosts-{time.strftime('%H%M%S')}"
    options = {"task": case.task, "network": REAL_NETWORK, "budget": f"{REAL_BUDGET}s", "out": out} | case.options
    words = [word for option, value in options.items() for word in (f"--{option.replace('_', '-')}", str(value))]
    start = time.monotonic()
    command = [sys.executable, "-m", "manyhands", "advise", *words, "--workers", "1", "2", "--json"]
    advice = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    print(f"{name}: {advice['sentence']} That took {time.monotonic() - start:.0f} of {REAL_BUDGET} s.", flush=True)
    if not advice["recommendation"]:
        return
    finalists = {run: read_specification(run / "run.json", trust=True) for run in find_runs(out / "study")}
    best = next(one["strategy"] for one in [advice["recommendation"], *advice["options"]] if one["workers"] > 1)
    for workers, strategies in ((1, ["single"]), (2, dict.fromkeys([best, "all-reduce"]))):
        cluster = Processes(hosts=workers, network=REAL_NETWORK, threads=1)
        with ProcessPool(workers, cluster) as pool:
            for strategy in strategies:
                runs = [run for run, one in finalists.items() if str(one.strategy) == strategy][:REAL_SEEDS]
                warm_up = replace(finalists[runs[0]], cluster=cluster, epochs=1)  # a process's first step takes 0.1 s
                train(warm_up, out=out / "warm-up" / runs[0].name, pool=pool, quiet=True)
                times = []
                for repeat in range(REAL_REPEATS):
                    own = {out / f"real-{repeat}" / run.name: replace(finalists[run], cluster=cluster) for run in runs}
                    real = [train(one, out=path, pool=pool, quiet=True) for path, one in own.items()]
                    times.append(fmean(_seconds(run, advice["target"]) for run in real))
                simulated, measured = fmean(_seconds(run, advice["target"]) for run in runs), median(times)
                spread = f"({min(times):.3f}–{max(times):.3f})"
                cells = f"{simulated:.3f} s | {measured:.3f} s {spread} | {simulated / measured - 1:+.0%}"
                print(f"| {name} | {strategy} | {len(runs)} | {cells} |", flush=True)


def _seconds(run: Path, target: float) -> float:
    found = crossing(RunView.read(run), target)
    return found.value or found.high if found else inf


if __name__ == "__main__":
    parts = {"grid": (against_grid, list(CASES)), "hosts": (on_hosts, ["cnn", "gpt"])}
    if len(sys.argv) < 3 or sys.argv[1] not in parts or not set(sys.argv[3:]) <= set(CASES):
        sys.exit(__doc__)
    part, usual = parts[sys.argv[1]]
    for name in sys.argv[3:] or usual:
        part(name, Path(sys.argv[2], name))
