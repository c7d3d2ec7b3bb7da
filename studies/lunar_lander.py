"""How soon workers learn to land a spacecraft, by method and number of workers, also if one is four times slower.

    manyhands compare --from studies/lunar_lander.py

The task is LunarLander-v3 of Gymnasium. Those who crash get a return below 0, and those who land softly more than 200.
All methods learn with V-trace, and each worker's gradient is that of 64 steps in environments. With more workers,
synchronous methods therefore average over more experience for each step of the optimizer.

Each method first tries three learning rates on validation episodes, whose seeds are not those of the test. The target
is half the return at which Gymnasium calls the task solved. The final runs have all their epochs.
"""

from dataclasses import replace

from manyhands import Simulated, Specification, Task, load_task
from manyhands.strategies import parse_strategy
from manyhands.studies.grid import Tuning
from manyhands.tasks.samples.sources import Samples

NAME = "LunarLander"
TASK = "gym:LunarLander-v3/mlp:algorithm=v-trace,gamma=0.995,entropy=0.001,length=8"
TARGET = 100
STRATEGIES = ("all-reduce", "parameter-server:consistency=async", "fedavg", "impala")


def specifications() -> list[Specification]:
    several = [(strategy, workers, slow) for slow in ((), ("0:4",)) for workers in (2, 4, 8) for strategy in STRATEGIES]
    return [
        Specification(
            task=TASK,
            strategy=parse_strategy(strategy),
            cluster=Simulated(slow=slow),
            workers=workers,
            batch_size=8,
            epochs=60,
            evaluate_every=4,
            test_samples=30,
        )
        for strategy, workers, slow in (("single", 1, ()), *several)
    ]


def validation() -> Task:
    """Other episodes replace those of the test, whose inputs are their seeds."""
    task = load_task(TASK)
    return replace(task, test=Samples(task.test.inputs + len(task.test), task.test.targets))


def rates(run: Specification) -> list[Specification]:
    return [replace(run, lr=lr) for lr in (0.0003, 0.001, 0.003)]


TUNING = Tuning(stages=(rates,), task=f"{__file__}:validation")
