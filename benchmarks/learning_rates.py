"""Chooses AdamW's learning rates for ``manyhands compare``: the same small search for each strategy.

python benchmarks/learning_rates.py [STRATEGY ...]

Each strategy tries the same rates with the same seeds, which the comparison does not use. The stable rate that reaches
the target soonest, on validation data and the simulated clock, wins. If no rate is stable, the lowest wins. A run ends
as soon as it cannot win.
"""

import sys
from dataclasses import replace
from itertools import accumulate
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from manyhands import train
from manyhands.optim.optimizers import AdamW
from manyhands.runs.reading import RunView
from manyhands.runs.targets import crossing
from manyhands.strategies import parse_strategy
from manyhands.studies.grid import ADAMW_RATES, FIRST, until_first_target
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError

TRIED = (0.004, 0.002, 0.001, 0.008, 0.0005)
SEEDS = (100, 101, 102)
FALLEN = 0.85
"""the share of its best accuracy so far below which a run is unstable"""


class TooSlow(Exception):
    """A run cannot win any more."""


def falls_back(run: RunView) -> bool:
    accuracies = [row["validation_accuracy"] for row in run.evaluations]
    return any(accuracy < FALLEN * best for accuracy, best in zip(accuracies, accumulate(accuracies, max), strict=True))


def seconds(specification: Specification, limit: float) -> float:
    """Simulated seconds to the target; infinite if the run is unstable, or does not reach it within the limit."""

    def observe(row: dict[str, Any]) -> None:
        if row["seconds"] > limit and crossing(RunView.read(Path(folder) / "run"), FIRST.until) is None:
            raise TooSlow

    with TemporaryDirectory() as folder:
        try:
            run = RunView.read(train(specification, out=Path(folder) / "run", observer=observe))
        except RunError, TooSlow:  # a RunError says that it diverged
            return inf
        time = crossing(run, FIRST.until)
        return inf if time is None or falls_back(run) else time.value or time.high


def search(name: str) -> dict[float, float]:
    """Seconds to the target by learning rate, added up over the seeds."""
    base = replace(FIRST, strategy=parse_strategy(name), workers=1 if name == "single" else FIRST.workers)
    base = replace(base, optimizer=AdamW(), test_samples=1)  # the test set selects nothing, and would only take time
    base = until_first_target(base, evenly=True)
    found: dict[float, float] = {}
    for rate in TRIED:
        total = 0.0
        for seed in SEEDS:
            total += seconds(replace(base, lr=rate, seed=seed), min(found.values(), default=inf) - total)
            if total == inf:
                break
        found[rate] = total
    return found


if __name__ == "__main__":
    for name in sys.argv[1:] or ADAMW_RATES:
        times = search(name)
        best = min(times, key=lambda rate: (times[rate], rate))
        told = ", ".join(
            f"{rate:g}: {'unstable or slower' if time == inf else f'{time / len(SEEDS):.2f} s'}"
            for rate, time in times.items()
        )
        print(f'"{name}": {best:g},  # {told}', flush=True)
