"""What more hosts are worth to an unchanged DDP script: one host's time for the same final loss, divided by theirs.

usage: python benchmarks/worth_script.py times FOLDER     the first steps of each way; needs root and an idle machine
       python benchmarks/worth_script.py losses FOLDER    whole trainings without a link; the machine may be busy
       python benchmarks/worth_script.py all FOLDER       both of these
       python benchmarks/worth_script.py table FOLDER     what has been measured so far

Each part takes --rows, --ways, --jobs and --seeds. Run `times` first, because `losses` trains what "auto" has chosen
there. FOLDER keeps each finished run, and can be the one of worth.py. Without its losses, a speedup is an upper bound.
"""

import argparse
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import NamedTuple

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import worth_simulated
from manyhands import Processes
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.networks import SHARED
from worth import FREE, Benchmark, Case, print_rows
from worth_jobs import JOBS, Job, Training, with_batch_for
from worth_results import Results
from worth_ways import POWERSGD_START, SCRIPT

EXCHANGE_STEPS = 4
"""that an exchange in float32 would take between two hosts, on all links but the fast one"""
FAST_LINK = "10Gbit/s"
WAYS = {"auto": "unchanged", "DDP": "ddp", "bf16": "bf16", "PowerSGD": "early-powersgd"}
"""the titles of the columns, and their names in worth_ways.py"""
AUTO_WARM_UP, AUTO_STEADY = 24, 20
"""steps: those with its trial, and those between two meetings of its ranks"""
SHARED_STEADY = 48
"""steps on a shared channel, where auto may choose a long period"""
FAST_STEADY, FAST_PACE = 100, 40
"""steps of all hosts and of one host on the fast link, where the cores compute"""


class Row(NamedTuple):
    """A line of the table. ``device_seconds``: for which each host sleeps in a step; 0 if it only computes."""

    hosts: int
    device_seconds: float
    latency_ms: int = 0
    """one way"""
    is_shared: bool = False
    is_simulated: bool = False

    def network(self, weights: int) -> str:
        """Return the text for ``--emulate`` or ``--network``."""
        if not self.device_seconds:
            return FAST_LINK
        words = [f"{8e-6 * 4 * weights / PAYLOAD / (EXCHANGE_STEPS * self.device_seconds):.2f}Mbit/s"]
        if self.latency_ms:
            words.append(f"{self.latency_ms}ms")
        if self.is_shared:
            words.append("shared")
        return ",".join(words)

    def timed_steps(self, way: str) -> tuple[int, int]:
        """Return the steps until a way's pace is steady, and those in which that is measured."""
        if not self.device_seconds:
            return AUTO_WARM_UP, FAST_STEADY
        if way == "auto":
            return AUTO_WARM_UP, SHARED_STEADY if self.is_shared else AUTO_STEADY
        if way == "PowerSGD":
            return POWERSGD_START + 1, 3
        return 1, 1 if self.is_shared else 3  # there, a step of DDP takes 20 s


ROWS = {
    "fast": Row(2, 0.0),
    "far": Row(2, 0.25, latency_ms=30),
    "room": Row(8, 0.4),
    "wifi": Row(8, 0.4, is_shared=True),
    "16": Row(16, 0.4, is_simulated=True),
    "64": Row(64, 0.4, is_simulated=True),
}


def ways_of(row: Row, wanted: Sequence[str]) -> list[str]:
    """Return those of the wanted ways that a row has. PyTorch's hooks are for slow links, and need real processes."""
    possible = ("auto", "DDP") if row.is_simulated or not row.device_seconds else WAYS
    return [way for way in wanted if way in possible]


def method_of(run: dict) -> str:
    """Return the strategy of a whole training in today's words, or else its way."""
    return str(parse_strategy(run["strategy"])) if run["strategy"] else run["way"]


def time_on_host(place: ProcessRank, kind: type[Job], folder: Path, training: Training, steady_steps: int) -> dict:
    """Train, and return the seconds of all steps with the start and the end, and the mean of the last ones."""
    ends: list[float] = []
    with register_optimizer_step_post_hook(lambda *_: ends.append(time.perf_counter())):
        _, seconds, strategy = kind(folder).train(training, place.rank)
    assert len(ends) == training.steps, len(ends)
    return {"seconds": seconds, "step_seconds": (ends[-1] - ends[-1 - steady_steps]) / steady_steps, "chose": strategy}


class JobInRow:
    """The measurements of one job in one row. Each method first looks for its answer in the folder."""

    def __init__(self, name: str, row: Row, folder: Path) -> None:
        kind = with_batch_for(row.hosts, JOBS[name])
        self.benchmark = Benchmark(name if kind is JOBS[name] else f"{name}-{kind.batch}", folder, kind)
        self.name, self.row, self._job = name, row, self.benchmark.job
        self.network = row.network(self.benchmark.weights)
        self._times = Results(folder / "script-times.jsonl")
        self._key = {"job": name, "hosts": row.hosts, "network": self.network}

    # ---- times

    def times(self, way: str) -> list[dict]:
        return self._times.where(**self._key, way=way)

    def measure_times(self, ways: Sequence[str], seeds: Sequence[int]) -> None:
        missing = [
            (seed, way) for seed, way in product(seeds, ways) if not self._times.where(**self._key, way=way, seed=seed)
        ]
        if self.row.is_simulated:
            for seed, way in missing:
                self._add(way, seed, **self._simulation(seed).predict(way))
        elif missing:
            cluster = Processes(threads=1, hosts=self.row.hosts, network=self.network, cpus=1)
            with ProcessPool(self.row.hosts, cluster) as pool:
                self._warm_up(pool)
                for seed, way in missing:
                    self._add(way, seed, **self._time(pool, way, seed))

    def _warm_up(self, pool: ProcessPool) -> None:
        """Keep imports and first calls out of the times, with a short training on a fast link."""
        fast = replace(pool.options, network=FAST_LINK + SHARED if self.row.is_shared else FAST_LINK)
        training = Training("eden:2", 3, self._job.first_rate, 0, self.row.hosts)
        pool.call(time_on_host, type(self._job), self._job.folder, training, 1, options=fast)

    def _time(self, pool: ProcessPool, way: str, seed: int) -> dict:
        """Time the first steps, and extend the pace of the last ones to the whole training."""
        warm_up, steady = self.row.timed_steps(way)
        before = self._step_alone(pool)
        hosts = self._call(pool, self._training(WAYS[way], warm_up + steady, seed), steady)
        step_seconds = fmean(host["step_seconds"] for host in hosts)
        return {
            "chose": hosts[0]["chose"],
            "step_seconds": step_seconds,
            "seconds": max(host["seconds"] for host in hosts) + (self._job.steps - warm_up - steady) * step_seconds,
            "seconds_alone": self._job.steps * (before + self._step_alone(pool)) / 2,
        }

    def _step_alone(self, pool: ProcessPool) -> float:
        """Return one host's seconds for the whole batch. A core's speed drifts, but a sleeping device's does not."""
        sleeps = bool(self.row.device_seconds)
        if sleeps and (known := self._times.where(job=self.name, hosts=self.row.hosts, way="alone")):
            return known[0]["step_seconds"]
        steady = 1 if sleeps else FAST_PACE
        hosts = self._call(pool, self._training("alone", 1 + steady, seed=0)._replace(shares=1), steady)
        seconds = fmean(host["step_seconds"] for host in hosts)
        if sleeps:
            self._times.add(**self._key, way="alone", step_seconds=seconds)
        return seconds

    def _training(self, way: str, steps: int, seed: int) -> Training:
        hosts = self.row.hosts
        return Training(way, steps, self._job.first_rate, seed, hosts, hosts * self.row.device_seconds)

    def _call(self, pool: ProcessPool, training: Training, steady_steps: int) -> list[dict]:
        return pool.call(time_on_host, type(self._job), self._job.folder, training, steady_steps, options=pool.options)

    def _simulation(self, seed: int) -> worth_simulated.Simulation:
        return worth_simulated.Simulation(self._job, self.row.hosts, self.network, self.row.device_seconds, seed)

    def _add(self, way: str, seed: int, **run: object) -> None:
        self._times.add(**self._key, way=way, seed=seed, **run)
        print(self._times.rows[-1], flush=True)

    # ---- losses

    def method(self, way: str) -> str:
        """Return what a way trains with: a strategy of manyhands, or a way of PyTorch. Empty until it is timed."""
        if not (times := self.times(way)):
            return ""
        if way != "auto":
            return WAYS[way]
        return "ddp" if times[0]["chose"] == "all-reduce" else times[0]["chose"]

    def losses(self, way: str) -> dict[int, dict]:
        """Return the whole trainings with a way's method, by seed."""
        runs = self.benchmark.runs.where(job=self.benchmark.name, hosts=self.row.hosts)
        return {run["seed"]: run for run in runs if method_of(run) == self.method(way)}

    def measure_losses(self, ways: Sequence[str], seeds: Sequence[int]) -> None:
        for seed, way in product(seeds, filter(self.method, ways)):
            if seed in self.losses(way):
                continue
            method, benchmark = self.method(way), self.benchmark
            benchmark.losses_by_steps(seed)
            if self.row.is_simulated:
                loss = self._simulation(seed).train(method, benchmark.best_rate(self._job.steps))
                benchmark.add(Case(self.row.hosts, FREE, method), seed, {"loss": loss, "strategy": ""})
                continue
            with ProcessPool(self.row.hosts, Processes(threads=1)) as pool:
                named = method if method in WAYS.values() else SCRIPT + method
                benchmark.measure_loss(pool, Case(self.row.hosts, FREE, named), seed)

    # ---- figures

    def throughput(self, way: str) -> float:
        """Return how many times as fast as one host the hosts take the steps of the training."""
        return geometric_mean(run["seconds_alone"] / run["seconds"] for run in self.times(way))

    def efficiency(self, way: str) -> tuple[float, bool]:
        """Return the share of the steps that one host needs for the same loss, and whether that is only a bound."""
        if not (runs := self.losses(way)):
            return 1.0, True
        is_bound = any(run["loss"] > max(self.benchmark.losses_by_steps(seed).values()) for seed, run in runs.items())
        return geometric_mean(map(self.benchmark.efficiency, runs.values())), is_bound


def speedup_cell(jobs: Sequence[JobInRow], way: str) -> str:
    """Return the geometric mean of the jobs' speedups at equal loss; empty unless all are timed."""
    if not all(job.times(way) for job in jobs):
        return ""
    speedup = geometric_mean(job.throughput(way) * job.efficiency(way)[0] for job in jobs)
    bound = "≤ " if any(job.efficiency(way)[1] for job in jobs) else ""
    return f"{bound}{speedup:.2f}"


def link_cell(jobs: Sequence[JobInRow]) -> str:
    row = jobs[0].row
    if not row.device_seconds:
        return FAST_LINK.replace("G", " G")
    rates = " and ".join(f"{float(job.network.partition('M')[0]):.1f}" for job in jobs)
    return f"{rates} Mbit/s, shared" if row.is_shared else f"{rates} Mbit/s"


def print_tables(rows: Sequence[Sequence[JobInRow]]) -> None:
    speedups = [["hosts", "link", "round trip", "`auto` chooses", "speedup", *list(WAYS)[1:]], ["---"] * 8]
    factors = [["hosts", "link", "way", "job", "step", "throughput", "step efficiency", "seeds"], ["---"] * 8]
    for jobs in rows:
        row = jobs[0].row
        hosts = f"{row.hosts}, simulated" if row.is_simulated else str(row.hosts)
        chosen = dict.fromkeys(f"`{run['chose']}`" for job in jobs for run in job.times("auto"))
        if any(cells := [speedup_cell(jobs, way) for way in WAYS]):
            speedups.append([hosts, link_cell(jobs), f"{2 * row.latency_ms} ms", " and ".join(chosen), *cells])
        for way, job in product(WAYS, jobs):
            if times := job.times(way):
                step, (efficiency, is_bound) = fmean(run["step_seconds"] for run in times), job.efficiency(way)
                figures = f"{step:.3f} s", f"{job.throughput(way):.2f}", f"{'≤ ' * is_bound}{efficiency:.2f}"
                factors.append([hosts, job.network, way, job.name, *figures, str(len(job.losses(way)))])
    print("\nThe speedup at equal loss, in the geometric mean of the jobs\n")
    print_rows(speedups)
    print("\nEach speedup is throughput × step efficiency\n")
    print_rows(factors)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["times", "losses", "all", "table"])
    parser.add_argument("folder", type=Path)
    for flag, values in {"--rows": list(ROWS), "--ways": list(WAYS), "--jobs": ["gpt", "cnn"]}.items():
        parser.add_argument(flag, nargs="+", choices=values, default=values)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--hosts", type=int, choices=range(2, 65), metavar="N", help="replaces the rows' own number")
    return parser.parse_args()


def main() -> None:
    options = read_options()
    rows = [ROWS[name]._replace(hosts=options.hosts or ROWS[name].hosts) for name in options.rows]
    table = [[JobInRow(name, row, options.folder.resolve()) for name in options.jobs] for row in rows]
    if options.part != "table":
        for job in (job for jobs in table for job in jobs):
            job.benchmark.job.prepare(Path())
            ways = ways_of(job.row, options.ways)
            if options.part != "losses":
                job.measure_times(ways, options.seeds)
            if options.part != "times":
                job.measure_losses(ways, options.seeds)
    print_tables(table)


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    main()
