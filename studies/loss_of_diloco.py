"""Whether eight workers reach the loss of all-reduce with DiLoCo, which sends fifty times fewer bytes here.

    manyhands reproduce loss-of-diloco

A small GPT learns Shakespeare. As in the paper, every worker of every run takes the same number of steps, here 1,473.
DiLoCo averages after every 50th. The paper's perplexities are 16.23 for one worker, 15.30 for eight with all-reduce,
and 15.02 for DiLoCo.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from manyhands import RunView, Specification, Task, load_task
from manyhands.optim.optimizers import AdamW
from manyhands.optim.schedule import Cosine
from manyhands.strategies import AllReduce, DiLoCo, Single, Strategy
from manyhands.studies.grid import Tuning
from manyhands.studies.reproduction import Published

NAME = "DiLoCo: loss with eight workers"
PUBLISHED = Published(
    source="Douillard et al. 2023, DiLoCo: Distributed Low-Communication Training of Language Models, table 2",
    url="https://arxiv.org/abs/2311.08105",
    numbers={"perplexity, relative to all-reduce": 98.2, "perplexity, relative to one worker": 92.5},
    unit="%",
    takes="3 min",
    reason="Our model has only 30,000 parameters. We keep the paper's outer momentum of 0.9, which is too high for a "
    "training with only 30 outer steps.",
    note="Our cosine schedule ends at 0 instead of a tenth, which costs about 0.026 of loss.",
    other_scale="Our batches have 256 characters per worker, where the paper has half a million tokens. We also have "
    "30 outer steps instead of 128, a period of 50 instead of 500, and no pretraining.",
    chosen="Each method takes the best of three learning rates on validation text.",
)
CASES: list[tuple[Strategy, int | None, int]] = [
    (AllReduce(), None, 3),
    (DiLoCo(period=50), None, 3),
    (Single(), 8 * 1473, 1),
]
"""strategy, samples, and passes over them"""
SEEDS = (0, 1, 2)
TASK = "shakespeare/gpt:layers=2,width=32,heads=2,context=32"


def specifications() -> list[Specification]:
    return [
        Specification(
            task=TASK,
            strategy=strategy,
            samples=samples,
            batch_size=8,
            epochs=epochs,
            evaluate_every=epochs,
            optimizer=AdamW(beta2=0.99, weight_decay=0.1, clip_norm=1.0),
            schedule=Cosine(),
            warm_up=0.05 * epochs,
            seed=seed,
        )
        for seed in SEEDS
        for strategy, samples, epochs in CASES
    ]


def validation() -> Task:
    """The last tenth of the training text replaces the test set."""
    task = load_task(TASK)
    kept = len(task.train) * 9 // 10
    return replace(task, train=task.train.first(kept), test=task.train.each(lambda tensor: tensor[kept:]), groups=None)


def rates(run: Specification) -> list[Specification]:
    return [replace(run, lr=lr) for lr in (0.01, 0.02, 0.04)]


TUNING = Tuning(stages=(rates,), task=f"{__file__}:validation")


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    found = {(run.strategy, run.seed): run.history[-1]["test_perplexity"] for run in runs}
    seeds = sorted({run.seed for run in runs})
    return {
        name: [100 * found["diloco", seed] / found[other, seed] for seed in seeds]
        for name, other in zip(PUBLISHED.numbers, ("all-reduce", "single"), strict=True)
    }
