"""The search behind the rule of "auto": the settings of streaming SGD and of DiLoCo in tiny trainings.

usage: python benchmarks/worth_search.py FOLDER [STAGE ...]    default: all stages

It needs MNIST, Fashion-MNIST and Shakespeare, and continues from the runs in FOLDER. All workers use one worker's best
learning rate, and divide its batch. A run's efficiency is the share of its steps in which one worker reaches the same
test loss, with a shorter schedule and the best rate for that. It is at most 1, and the tables show geometric means.
"""

import sys
from collections import defaultdict
from collections.abc import Callable
from functools import cache
from itertools import product
from math import inf, isfinite
from pathlib import Path
from statistics import fmean, geometric_mean

import torch

from manyhands.strategies.auto import efficiency, outer_step, streaming_efficiency, streaming_rate
from worth_results import Results, steps_for_loss
from worth_tiny_jobs import JOBS, UNUSUAL_JOBS, Setting, train

LENGTHS = (30, 100, 300, 1000, 3000, 10_000)
WORKERS, PERIODS = (2, 4, 8), (4, 16, 64)
MANY_WORKERS = (16, 32)
DEFAULT = (0.7, 0.9)
WIDE = ((1, 0), (1, 0.3), (1, 0.5), (1, 0.7), (0.7, 0.5), (0.7, 0.7), DEFAULT, (1.4, 0), (1.4, 0.3))
NARROW = ((1, 0), (0.8, 0.3), (0.8, 0.45), (0.8, 0.6))
"""outer rates and momenta"""
WIDE_SEED, NARROW_SEED, CHECK_SEED = range(3)
LONGEST_ALONE = {WIDE_SEED: 3000, NARROW_SEED: 10_000, CHECK_SEED: 1000}
LOWEST_RATES = {"SGD": 0.0125, "plain SGD": 0.1, "RMSprop": 0.002}
"""of the five that one worker tries; 0.004 for other optimizers"""
SHORT = 300
"""the steps of most trainings with streaming SGD"""
AGES = ((1, 1), (1, 2), (1, 4), (2, 1), (3, 1), (5, 1), (16, 1), (64, 1))
"""its periods and overlaps"""


class JobSearch:
    """The runs of one job."""

    def __init__(self, name: str, results: Results) -> None:
        self.name, self.job, self.results = name, (JOBS | UNUSUAL_JOBS)[name], results
        self.best_rate = cache(self._best_rate)

    def _best_rate(self, steps: int) -> float:
        rates = [LOWEST_RATES.get(self.job.method, 0.004) * 2**power for power in range(5)]
        seeds = [seed for seed in (WIDE_SEED, NARROW_SEED) if steps <= LONGEST_ALONE[seed]]
        tried = [self.losses(list(map(Setting, rates)), 1, steps, seed) for seed in seeds]
        return min(zip(map(fmean, zip(*tried, strict=True)), rates, strict=True))[1]

    def alone(self, longest: int, seed: int) -> dict[int, float]:
        """One worker's losses by the length of its training."""
        lengths = [steps for steps in LENGTHS if steps <= longest]
        return {steps: self.losses([Setting(self.best_rate(steps))], 1, steps, seed)[0] for steps in lengths}

    def losses(self, settings: list[Setting], workers: int, steps: int, seed: int) -> list[float]:
        key = {"job": self.name, "workers": workers, "steps": steps, "seed": seed}
        if missing := [setting for setting in settings if not self.results.where(**key, **setting._asdict())]:
            for setting, weights in zip(missing, train(self.job, missing, workers, steps, seed), strict=True):
                loss = self.job.test_loss(weights)
                self.results.add(**key, **setting._asdict(), loss=loss if isfinite(loss) else inf)
        return [self.results.where(**key, **setting._asdict())[0]["loss"] for setting in settings]

    def efficiencies(self, options: list[tuple], workers: int, steps: int, seed: int) -> list[float]:
        """``options``: those of each `Setting`, without the learning rate."""
        losses = self.losses([Setting(self.best_rate(steps), *rest) for rest in options], workers, steps, seed)
        alone = self.alone(steps, seed)
        return [steps_for_loss(loss, alone) / steps for loss in losses]

    def streaming(self, workers: int, period: int, overlap: int, rate: float | None = None) -> tuple:
        """The options of streaming SGD, by default with the rule's outer rate."""
        return period, rate or streaming_rate(workers, period, self.job.is_adaptive), 0.0, True, overlap

    def diloco(self, workers: int, period: int, steps: int) -> tuple:
        """The options of DiLoCo with the rule's outer step."""
        return period, *outer_step(workers, period, steps, self.job.is_adaptive)


def rates(search: JobSearch, note: Callable[..., None]) -> None:
    """The outer rate of streaming SGD, as a power of the workers."""
    cells = list(product((1, 4), (0, 0.125, 0.25)))
    for workers, seed in product(WORKERS, (WIDE_SEED, NARROW_SEED)):
        options = [search.streaming(workers, period, 1, round(workers**power, 2)) for period, power in cells]
        for (period, power), share in zip(cells, search.efficiencies(options, workers, SHORT, seed), strict=True):
            note(f"{workers} workers, period {period}", f"power {power}", share)


def ages(search: JobSearch, note: Callable[..., None]) -> None:
    """Streaming SGD by its period and overlap, against DiLoCo, with a seed that had no part in the choice of rates."""
    columns = [*(f"{period}, {overlap}" for period, overlap in AGES), "DiLoCo 16", "DiLoCo 64"]
    for workers in (*WORKERS, *MANY_WORKERS):
        options = [search.streaming(workers, *age) for age in AGES]
        options += [search.diloco(workers, period, SHORT) for period in (16, 64)]
        for column, share in zip(columns, search.efficiencies(options, workers, SHORT, CHECK_SEED), strict=True):
            note(f"{workers} workers", column, share)
        for column, age in zip(columns, AGES, strict=False):
            note(f"{workers} workers, expected", column, streaming_efficiency(workers, *age))


def compare(search: JobSearch, note: Callable[..., None], row: str, workers: int, steps: int) -> None:
    """Streaming SGD and DiLoCo with about the periods that they get on a slow and on a very slow link."""
    options = {f"streaming {period}": search.streaming(workers, period, 1) for period in (1, 4)}
    options |= {f"DiLoCo {period}": search.diloco(workers, period, steps) for period in (16, 64)}
    shares = search.efficiencies(list(options.values()), workers, steps, NARROW_SEED)
    for column, share in zip(options, shares, strict=True):
        note(row, column, share)


def unusual(search: JobSearch, note: Callable[..., None]) -> None:
    for workers in WORKERS:
        compare(search, note, f"{search.name}, {workers} workers", workers, SHORT)


def lengths(search: JobSearch, note: Callable[..., None]) -> None:
    for steps in (100, 1000, 10_000):
        compare(search, note, f"{search.name}, {steps:6,} steps", 4, steps)


def wide(search: JobSearch, note: Callable[..., None]) -> None:
    options = [(period, *outer) for period in PERIODS for outer in WIDE]
    for steps, workers in product((300, 1000), WORKERS):
        for (_, *outer), share in zip(options, search.efficiencies(options, workers, steps, WIDE_SEED), strict=True):
            note(f"{workers} workers", outer, share)


def narrow(search: JobSearch, note: Callable[..., None]) -> None:
    """With the default outer step at one period, and one setting without compression."""
    for steps, workers in (*product((300, 1000), WORKERS), (3000, 2), (3000, 8), (10_000, 4)):
        periods = (16, 64, 256) if steps == 10_000 else PERIODS
        options = sorted([*((period, *outer) for period in periods for outer in NARROW), (64, *DEFAULT)])
        options.append((16, 0.8, 0.45, False))
        shares = search.efficiencies(options, workers, steps, NARROW_SEED)
        for (period, *outer), share in zip(options, shares, strict=True):
            note(f"{workers} workers, {steps:6,} steps, period {period:3}", outer, share)


def check(search: JobSearch, note: Callable[..., None]) -> None:
    """The rule itself, with a seed that had no part in the search."""
    steps, is_adaptive = LONGEST_ALONE[CHECK_SEED], search.job.is_adaptive
    for workers in WORKERS:
        options = [search.diloco(workers, period, steps) for period in PERIODS]
        for period, share in zip(PERIODS, search.efficiencies(options, workers, steps, CHECK_SEED), strict=True):
            note(f"{workers} workers", f"period {period}", share)
            note(f"{workers} workers", f"expected at {period}", efficiency(workers, period, is_adaptive=is_adaptive))


class Table:
    def __init__(self) -> None:
        self.cells = defaultdict(list)

    def note(self, row: str, column: object, share: float) -> None:
        self.cells[row, str(column)].append(share)

    def show(self, title: str) -> None:
        columns = list(dict.fromkeys(column for _, column in self.cells))
        print(f"\n| {title} | {' | '.join(columns)} |\n|{'---|' * (1 + len(columns))}")
        for row in sorted({row for row, _ in self.cells}):
            cells = [self.cells.get((row, column)) for column in columns]
            print(f"| {row} |", *(f"{geometric_mean(shares):.2f} |" if shares else "|" for shares in cells))


BY_OPTIMIZER = {method: [name for name, job in JOBS.items() if job.method == method] for method in ("AdamW", "SGD")}
STAGES = {
    rates: BY_OPTIMIZER,
    ages: BY_OPTIMIZER,
    unusual: {"jobs": list(UNUSUAL_JOBS)},
    lengths: {"4 workers": ["text, AdamW", "perceptron, SGD, constant"]},
    wide: BY_OPTIMIZER,
    narrow: BY_OPTIMIZER,
    check: BY_OPTIMIZER,
}
"""the jobs of each of their tables. The last three are about DiLoCo alone"""


def main(folder: Path, names: list[str]) -> None:
    results = Results(folder / "search.jsonl")
    for stage, tables in STAGES.items():
        if names and stage.__name__ not in names:
            continue
        for title, jobs in tables.items():
            table = Table()
            for name in jobs:
                stage(JobSearch(name, results), table.note)
            table.show(f"{stage.__name__}, {title}")


if __name__ == "__main__":
    if len(sys.argv) < 2 or set(sys.argv[2:]) - {stage.__name__ for stage in STAGES}:
        sys.exit(f"{__doc__}\nThe stages are {', '.join(stage.__name__ for stage in STAGES)}.")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Adam's moments of unused weights would otherwise slow every step
    main(Path(sys.argv[1]), sys.argv[2:])
