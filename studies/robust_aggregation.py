"""What robust aggregation costs without attackers, if workers have different data.

    manyhands reproduce robust-aggregation

This repeats the non-IID column that exp1.py in the authors' repository prints. Digit d of MNIST has a share of 0.5^d
of its images. They are sorted by digit and divided among 24 workers, so most workers see a single digit. In each step,
every worker computes the gradient of 32 images, and the server combines the gradients. Krum takes the gradient of one
worker. The median ignores the digits of which few workers have images.

As there, the test images have the same shares, and only the first 1,920 of them count, which are digits from 0 to 3.
The accuracy is the mean of the last five epochs. Our epochs have 16 steps, because we use the last, smaller batch, too.
Theirs have 15, so our 141 epochs are as long as their 150.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import torch

from manyhands import RunView, Simulated, Specification, Task, load_task
from manyhands.strategies import Strategy, parse_strategy
from manyhands.studies.reproduction import Published
from manyhands.tasks.partition import Shards
from manyhands.tasks.task import Samples

NAME = "Robust aggregation of skewed data, without attackers"
PUBLISHED = Published(
    source="Karimireddy, He & Jaggi 2022, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing "
    "(https://arxiv.org/abs/2006.09365), the example output in exp1.py",
    url="https://github.com/epfml/byzantine-robust-noniid-optimizer",
    numbers={"mean": 98.84, "Krum": 82.97, "median": 80.36},
    unit="%",
    takes="12 min",
    reason="The source's Krum adds up fourth powers of distances; ours adds up squares, as in the original Krum "
    "paper. Krum's accuracy also varies a lot: a table in the source's repository gives 89.90 ± 4.75 %.",
    note="We train LeNet-5, because their network, which has dropout, takes 25 times as long. An accuracy of 80.5 % "
    "is the share of the two most frequent digits.",
)
STRATEGIES = {
    name: parse_strategy(f"parameter-server:aggregation={aggregation}")
    for name, aggregation in {"mean": "uniform", "Krum": "krum:0", "median": "median"}.items()
}
SEEDS = (0, 1, 2)


def long_tail() -> Task:
    task = load_task("mnist/lenet5")

    def tail(samples: Samples) -> Samples:
        places = [(samples.targets == digit).nonzero().flatten() for digit in range(10)]
        order = torch.cat([place[: int(len(place) * 0.5**digit)] for digit, place in enumerate(places)])
        return samples.each(lambda tensor: tensor[order])

    return replace(task, train=tail(task.train), test=tail(task.test).first(1920))


def specification(strategy: Strategy, seed: int) -> Specification:
    return Specification(
        task=f"{__file__}:long_tail",
        strategy=strategy,
        cluster=Simulated(),
        workers=24,
        batch_size=32,
        epochs=141,
        lr=0.01,
        partition=Shards(1),
        seed=seed,
    )


def accuracies(runs: Sequence[RunView], strategy: Strategy) -> list[float]:
    """Of the runs with this strategy, in percent."""
    chosen = [run for run in runs if Specification.from_json(run.specification).strategy == strategy]
    return [100 * fmean(row["test_accuracy"] for row in run.history[-5:]) for run in chosen]


def specifications() -> list[Specification]:
    return [specification(strategy, seed) for seed in SEEDS for strategy in STRATEGIES.values()]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    return {name: accuracies(runs, strategy) for name, strategy in STRATEGIES.items()}
