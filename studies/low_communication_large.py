"""The best methods of ``low_communication.py``, on a model with eleven times the parameters.

    manyhands compare --from studies/low_communication_large.py

This takes about 95 minutes on two cores.

Every method first gets four whole trials on validation text. Two vary the outer learning rate and momentum, or the
learning rate if the method has no outer step. Two more halve and double the learning rate of the better one. The trial
with the lowest final loss wins, so the study sets no target: the report chooses one from the results.
"""

from dataclasses import replace

import low_communication as small
from low_communication import ADAMW, MUON, OUTER, STREAMING
from manyhands import Specification, Task
from manyhands.optim.optimizers import Optimizer
from manyhands.studies.grid import Tuning

NAME = f"{small.NAME}: a larger model"
ABOUT = (
    "The model has 348,000 parameters, and reads 900,000 characters six times. Eight workers take 220 steps in an "
    "epoch. Methods with local steps communicate every 20 steps. streaming-diloco uses Muon, and sends four bits per "
    "number. If the workers' weights differ, their mean is tested. Speedup is over one worker with AdamW. All networks "
    "have a latency of 50 µs. Long-distance links have much more."
)
NETWORKS = small.NETWORKS
SEEDS = (0, 1, 2)
TASK = "shakespeare/gpt:layers=3,width=96,heads=3,context=32"


def method(strategy: str, optimizer: Optimizer = ADAMW) -> Specification:
    return replace(
        small.method(strategy, optimizer, lr=0.008),
        task=TASK,
        batch_size=16,
        samples=28_160,
        test_samples=1000,
        evaluate_every=0.25,
    )


def specifications() -> list[Specification]:
    methods = [
        method("diloco:period=20", MUON),
        method(STREAMING, MUON),
        method("diloco:period=20"),
        method("all-reduce", MUON),
        method("all-reduce"),
        method("single"),
    ]
    return [replace(one, seed=seed) for seed in SEEDS for one in methods]


def validation() -> Task:
    return small.validation(TASK)


def coarse(run: Specification) -> list[Specification]:
    if run.strategy.name in OUTER:
        return small.coarse(run)[:2]
    return [replace(run, lr=lr) for lr in (0.004, 0.016)]


def fine(run: Specification) -> list[Specification]:
    return [replace(run, lr=factor * run.chosen_lr) for factor in (0.5, 2)]


TUNING = Tuning(stages=(coarse, fine), task=f"{__file__}:validation")
