"""What more hosts are worth with "auto": one host's time for the same final loss, divided by the time of all hosts.

usage: python benchmarks/worth.py losses FOLDER        one host's losses by length and rate; the machine may be busy
       python benchmarks/worth.py efficiency FOLDER    the losses of all hosts, without a link; the machine may be busy
       python benchmarks/worth.py times FOLDER         the trainings on emulated hosts; needs root and an idle machine
       python benchmarks/worth.py sleeping FOLDER      the same with devices that only sleep, which are no GPUs
       python benchmarks/worth.py table FOLDER         what has been measured so far, and the chart FOLDER/worth.png

FOLDER keeps each finished run, and a repeated command does only what is missing. A link is named after the number of
steps that a float32 exchange takes on it, but an emulated link has at least 1 Mbit/s.

The way "unchanged" is the DDP script with "auto", and "eden:2" the same with two bits. "auto" is that of `distribute`,
and "diloco" its choice if it may take nothing else. torchft takes part if it is installed.

The two fine-tunings need a folder --data. MiniLM trains on banking77/{train,test}.csv, from
https://github.com/PolyAI-LDN/task-specific-datasets. LoRA trains distilgpt2 on the first 5,000 problems of
gsm8k/{train,test}.jsonl, from https://github.com/openai/grade-school-math. Both keep a typical learning rate, which can
overstate the speedup: if one machine's short training doubles that rate, MiniLM's step efficiency falls by 0.1 to 0.2.
"""

import argparse
import os
import time
from functools import cached_property
from importlib.util import find_spec
from itertools import product
from math import inf, isfinite
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import NamedTuple

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from manyhands import Processes
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.strategies.auto import CHOICES, TrainingConditions, choose
from manyhands.trainer.options.cluster import RATES
from manyhands.utils.config.units import format_rate
from worth_jobs import JOBS, Job, Training
from worth_results import Results, draw_bars, steps_for_loss


class Case(NamedTuple):
    hosts: int
    link: float
    way: str
    jobs: tuple[str, ...] = ("gpt", "cnn", "minilm", "lora")
    sleeps: bool = False

    @property
    def title(self) -> str:
        return f"{self.way}, sleeping" if self.sleeps else self.way


FREE = 0.05
CASES = (
    Case(2, FREE, "auto"),
    Case(2, FREE, "ddp"),
    Case(4, FREE, "ddp"),
    *(Case(hosts, link, way) for hosts in (2, 4) for link in (10, 50) for way in ("auto", "diloco")),
    *(Case(2, link, way, ("accumulating",)) for link, way in ((FREE, "ddp"), (10, "auto"), (10, "diloco"))),
    *(Case(2, 10, way, ("gpt", "cnn")) for way in ("unchanged", "powersgd", "accelerate", "torchft", "ddp")),
    Case(2, 10, "eden:2", ("gpt",)),
    Case(2, FREE, "eden:2", tuple(JOBS)),
    Case(4, FREE, "eden:2", ("gpt", "cnn", "minilm", "lora", "accumulating")),
    *(Case(2, FREE, way, ("gpt", "cnn")) for way in ("eden:1", "eden:4")),
    *(Case(hosts, link, "unchanged", ("gpt", "cnn"), sleeps=True) for hosts, link in ((2, 4), (2, 10), (4, 4))),
)
ALLOWED = {"auto": CHOICES, "diloco": frozenset({"diloco"})}
"""the ways for which the rule of "auto" chooses, and among what"""
LABELS = {
    "unchanged": 'manyhands, "auto"',
    "powersgd": "DDP with PowerSGD",
    "accelerate": "Accelerate's LocalSGD",
    "torchft": "torchft's DiLoCo",
    "ddp": "DDP",
}
LENGTHS = (1, 0.5, 0.25)
"""of one host's trainings, as shares of the job's steps"""
PACE_SHARE = 1 / 12
"""of the job's steps, for which one host is timed before and after each run"""
SLEEP, SLEEPING_PACE_STEPS = 0.2, 4
"""the seconds of a sleeping device for its share of the batch, and the steps for which it is timed"""
FASTEST = format_rate(RATES[1])


class Benchmark:
    """The runs of one job. Each method first looks for its answer in the folder."""

    def __init__(self, name: str, folder: Path, kind: type[Job] | None = None) -> None:
        self.name, self.job = name, (kind or JOBS[name])(folder / name)
        self.losses, self.runs = Results(folder / "losses.jsonl"), Results(folder / "runs.jsonl")

    def loss_alone(self, steps: int, lr: float, seed: int) -> float:
        key = {"job": self.name, "steps": steps, "lr": lr, "seed": seed}
        if not self.losses.where(**key):
            loss = self.job.test_loss(self.job.train(Training("alone", steps, lr, seed)).model)
            self.losses.add(**key, loss=loss if isfinite(loss) else inf)
        return self.losses.where(**key)[0]["loss"]

    def best_rate(self, steps: int) -> float:
        """A rate that gives one host a lower loss than its half and its double, with the first seed.

        An expensive job keeps its first rate.
        """
        lr = self.job.first_rate
        for factor in () if self.job.is_expensive else (2, 0.5):
            while self.loss_alone(steps, lr * factor, seed=0) < self.loss_alone(steps, lr, seed=0):
                lr *= factor
        return lr

    def losses_by_steps(self, seed: int) -> dict[int, float]:
        """One host's whole trainings, each with its own schedule and its best rate."""
        lengths = [round(share * self.job.steps) for share in (LENGTHS[:2] if self.job.is_expensive else LENGTHS)]
        return {steps: self.loss_alone(steps, self.best_rate(steps), seed) for steps in lengths}

    @cached_property
    def weights(self) -> int:
        return sum(weight.numel() for weight in self.job.model().parameters() if weight.requires_grad)

    def bandwidth(self, case: Case, step_seconds: float) -> float:
        """The bytes per second of the case's link, if a host's step with its share of the batch takes so long."""
        return 2 * (case.hosts - 1) / case.hosts * 4 * self.weights / (case.link * step_seconds)

    def stated_way(self, case: Case, step_seconds: float) -> str:
        """The case's way, or the strategy that the rule chooses for it with such a step."""
        if case.way not in ALLOWED:
            return case.way
        conditions = TrainingConditions(
            workers=case.hosts,
            step_seconds=step_seconds,
            bandwidth=self.bandwidth(case, step_seconds),
            weights=self.weights,
            gradient_bytes=4 * self.weights,
            steps=self.job.steps,
            optimizer_is_adaptive=self.job.is_adaptive,
            allowed=ALLOWED[case.way],
        )
        return choose(conditions).strategy

    def measured(self, case: Case, is_timed: bool) -> dict[int, dict]:
        """The finished runs, by seed. A timed run also stands for one that is not."""
        runs = self.runs.where(job=self.name, hosts=case.hosts, link=case.link, way=case.way)
        runs = [run for run in runs if run.get("sleeps", False) == case.sleeps]
        return {run["seed"]: run for run in runs if "seconds_alone" in run or not is_timed}

    def pace(self, pool: ProcessPool, case: Case, shares: int) -> float:
        """One host's step with a share of the batch. Virtual cores slow each other, so all hosts train at once."""
        steps = SLEEPING_PACE_STEPS if case.sleeps else round(PACE_SHARE * self.job.steps)
        training = self._training("alone", case, seed=0)._replace(steps=steps, shares=shares)
        hosts = pool.call(train_on_host, type(self.job), self.job.folder, training, False)
        return fmean(host["step_seconds"] for host in hosts)

    def measure_loss(self, pool: ProcessPool, case: Case, seed: int) -> None:
        way = self.stated_way(case, self.job.step_seconds / case.hosts)
        run = pool.call(train_on_host, type(self.job), self.job.folder, self._training(way, case, seed), True)[0]
        self.add(case, seed, {"loss": run["loss"], "strategy": run["strategy"]})

    def measure_time(self, pool: ProcessPool, case: Case, seed: int, warms_up: bool) -> None:
        """The speed of a machine drifts, so one host is timed directly before and after the run."""
        job, hosts = self.job, case.hosts
        if warms_up:  # imports and first calls are no part of the time
            short = self._training("auto" if case.way in ALLOWED else case.way, case, seed)
            short = short._replace(steps=2 if job.is_expensive else 8)
            pool.call(train_on_host, type(job), job.folder, short, False, options=cluster(hosts))
        share, before = self.pace(pool, case, shares=hosts), self.pace(pool, case, shares=1)
        network = format_rate(min(max(self.bandwidth(case, share) / PAYLOAD, RATES[0]), RATES[1]))
        training = self._training("auto" if case.way == "auto" else self.stated_way(case, share), case, seed)
        results = pool.call(train_on_host, type(job), job.folder, training, True, options=cluster(hosts, network))
        after = self.pace(pool, case, shares=1)
        times = {
            "network": network,
            "seconds": max(result["seconds"] for result in results),
            "seconds_computing": job.steps * share,
            "seconds_alone": job.steps * (before + after) / 2,
            "drift": after / before,
        }
        self.add(case, seed, results[0] | times)

    def _training(self, way: str, case: Case, seed: int) -> Training:
        device_seconds = SLEEP * case.hosts if case.sleeps else 0.0
        return Training(way, self.job.steps, self.best_rate(self.job.steps), seed, case.hosts, device_seconds)

    def add(self, case: Case, seed: int, run: dict) -> None:
        self.runs.add(
            job=self.name, hosts=case.hosts, link=case.link, way=case.way, sleeps=case.sleeps, seed=seed, **run
        )
        print(self.describe(self.runs.rows[-1]), flush=True)

    def efficiency(self, run: dict) -> float:
        """The share of the steps that one host needs for the run's loss, within the `LENGTHS`."""
        return steps_for_loss(run["loss"], self.losses_by_steps(run["seed"])) / self.job.steps

    def worth(self, run: dict) -> float:
        return self.efficiency(run) * run["seconds_alone"] / run["seconds"]

    def factors(self, run: dict) -> tuple[float, float, float]:
        """Their product is the worth: the efficiency, the gain of a step from a divided batch, and the busy share."""
        computing = run["seconds_computing"]
        return self.efficiency(run), run["seconds_alone"] / computing, computing / run["seconds"]

    def describe(self, run: dict) -> str:
        learned = (
            f"{self.name}, seed {run['seed']}, {run['hosts']} hosts, link {run['link']:g}, "
            f"{run['strategy'] or run['way']}: loss {run['loss']:.3f} as in {self.efficiency(run):.0%} of the steps"
        )
        if "seconds_alone" not in run:
            return learned
        times = f"{run['seconds']:.1f} s at {run['network']} instead of {run['seconds_alone']:.1f} s"
        return f"{learned}; {times}, worth {self.worth(run):.2f}"

    def figures(self, case: Case, is_timed: bool) -> list[float]:
        """The worth of each seed, or else its efficiency."""
        return list(map(self.worth if is_timed else self.efficiency, self.measured(case, is_timed).values()))

    def cell(self, case: Case, is_timed: bool) -> str:
        """The mean figure and its range. It is only a bound if a run ends worse than one host's shortest training."""
        runs, figures = self.measured(case, is_timed), self.figures(case, is_timed)
        if not runs:
            return ""
        is_exact = all(run["loss"] <= max(self.losses_by_steps(seed).values()) for seed, run in runs.items())
        mean = f"{'' if is_exact else '< '}{geometric_mean(figures):.2f}"
        return f"{mean} ({min(figures):.2f}–{max(figures):.2f})" if len(runs) > 1 else mean


def train_on_host(place: ProcessRank, kind: type[Job], folder: Path, training: Training, tests: bool) -> dict:
    """The ``step_seconds`` leave out the first step."""
    job, ends = kind(folder), []
    with register_optimizer_step_post_hook(lambda *_: ends.append(time.perf_counter())):
        model, seconds, strategy = job.train(training, place.rank)
    loss = job.test_loss(model) if tests and place.rank == 0 else None
    step_seconds = (ends[-1] - ends[0]) / (training.steps - 1)
    return {"seconds": seconds, "step_seconds": step_seconds, "loss": loss, "strategy": strategy}


def cluster(hosts: int, network: str = FASTEST) -> Processes:
    """Each host has one core, or an equal share if the machine has too few."""
    return Processes(threads=1, hosts=hosts, network=network)


def measure_missing(benchmark: Benchmark, cases: list[Case], seeds: list[int], is_timed: bool) -> None:
    missing = [(seed, case) for seed, case in product(seeds, cases) if seed not in benchmark.measured(case, is_timed)]
    for hosts in sorted({case.hosts for _, case in missing}):
        warm_ways = set()
        with ProcessPool(hosts, cluster(hosts) if is_timed else Processes(threads=1)) as pool:
            for seed, case in [(seed, case) for seed, case in missing if case.hosts == hosts]:
                if is_timed:
                    benchmark.measure_time(pool, case, seed, warms_up=case.way not in warm_ways)
                    warm_ways.add(case.way)
                else:
                    benchmark.measure_loss(pool, case, seed)


def mean_figure(benchmarks: list[Benchmark], case: Case, is_timed: bool) -> float | None:
    """The geometric mean over the jobs that have a run, and over their seeds."""
    figures = [benchmark.figures(case, is_timed) for benchmark in benchmarks]
    means = [geometric_mean(seeds) for seeds in figures if seeds]
    return geometric_mean(means) if means else None


def is_upper_bound(benchmarks: list[Benchmark], case: Case, is_timed: bool) -> bool:
    """Whether the true mean is lower than `mean_figure`; see `Benchmark.cell`."""
    return any(benchmark.cell(case, is_timed).startswith("<") for benchmark in benchmarks)


def draw_chart(benchmarks: list[Benchmark], cases: list[Case], file: Path) -> None:
    """The ways with two hosts, with the link and the jobs on which all of them run."""
    compared = [case for case in cases if case[:2] == (2, 10) and case.way in LABELS and "gpt" in case.jobs]
    compared = [case for case in compared if not case.sleeps]
    shared = [one for one in benchmarks if all(one.name in case.jobs for case in compared)]
    worths = {LABELS[case.way]: mean_figure(shared, case, is_timed=True) for case in compared}
    upper_bounds = {LABELS[case.way] for case in compared if is_upper_bound(shared, case, is_timed=True)}
    if measured := {label: worth for label, worth in worths.items() if worth}:
        draw_bars(measured, upper_bounds, file)


def print_table(benchmarks: list[Benchmark], cases: list[Case], is_timed: bool) -> None:
    names = [benchmark.name for benchmark in benchmarks]
    rows = [["hosts", "steps per float32 exchange", "way", *names, "geometric mean"], ["---"] * (len(names) + 4)]
    for case in cases:
        own = [benchmark for benchmark in benchmarks if benchmark.name in case.jobs]
        if mean := mean_figure(own, case, is_timed):
            cells = [benchmark.cell(case, is_timed) if benchmark in own else "" for benchmark in benchmarks]
            bound = "< " if is_upper_bound(own, case, is_timed) else ""
            rows.append([str(case.hosts), f"{case.link:g}", case.title, *cells, f"{bound}{mean:.2f}"])
    print("\nWorth\n" if is_timed else "\nEfficiency\n")
    print_rows(rows)


def print_factors(benchmarks: list[Benchmark], cases: list[Case]) -> None:
    """What limits "auto": see `Benchmark.factors`."""
    names = [benchmark.name for benchmark in benchmarks]
    rows = [["hosts", "steps per float32 exchange", "way", *names], ["---"] * (len(names) + 3)]
    for case in dict.fromkeys(case._replace(jobs=()) for case in cases if case.way in ("auto", "unchanged")):
        runs = [map(one.factors, one.measured(case, is_timed=True).values()) for one in benchmarks]
        cells = [" × ".join(f"{geometric_mean(seeds):.2f}" for seeds in zip(*job, strict=True)) for job in runs]
        rows.append([str(case.hosts), f"{case.link:g}", case.title, *cells])
    print("\nThe worth of auto is: efficiency × speed of a step with a share of the batch × share of computing\n")
    print_rows(rows)


def print_rows(rows: list[list[str]]) -> None:
    print(*(f"| {' | '.join(row)} |" for row in rows), sep="\n")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["losses", "efficiency", "times", "sleeping", "table"])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--data", type=Path, default=Path("data"))
    axes = {
        "--jobs": list(JOBS),
        "--seeds": [0, 1, 2],
        "--hosts": sorted({case.hosts for case in CASES}),
        "--links": sorted({case.link for case in CASES}),
        "--ways": sorted({case.way for case in CASES}),
    }
    for flag, values in axes.items():
        parser.add_argument(flag, nargs="+", type=type(values[0]), choices=values, default=values)
    return parser.parse_args()


def main() -> None:
    options = read_options()
    cases = [case for case in CASES if case[:3] in product(options.hosts, options.links, options.ways)]
    possible = [case for case in cases if case.way != "torchft" or find_spec("torchft")]
    benchmarks = [Benchmark(name, options.folder.resolve()) for name in options.jobs]
    if options.part != "table":
        for benchmark in benchmarks:
            benchmark.job.prepare(options.data)
            for seed in options.seeds:
                print(f"{benchmark.name}, seed {seed}, one host's loss by steps: {benchmark.losses_by_steps(seed)}")
            own = [case for case in possible if benchmark.name in case.jobs]
            if options.part in ("times", "sleeping"):
                timed = [case for case in own if case.sleeps == (options.part == "sleeping")]
                measure_missing(benchmark, timed, options.seeds, is_timed=True)
            elif options.part == "efficiency":  # DDP learns the same on any link
                compared = [case for case in own if (case.link == FREE) != (case.way in ALLOWED)]
                measure_missing(benchmark, compared, options.seeds, is_timed=False)
    for is_timed in (False, True):
        print_table(benchmarks, cases, is_timed)
    if options.part == "table":
        print_factors(benchmarks, cases)
        draw_chart(benchmarks, cases, options.folder / "worth.png")


if __name__ == "__main__":
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_DISABLE_TELEMETRY="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    os.environ.update(TRANSFORMERS_VERBOSITY="error", MANYHANDS_STATUS="0")
    torch.set_num_threads(1)
    main()
