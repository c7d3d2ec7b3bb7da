"""How soon workers learn to land a spacecraft, by method and number of workers, also if one is four times slower.

    manyhands compare --from studies/lunar_lander.py

The task is LunarLander-v3 of Gymnasium. Those who crash get a return below 0, and those who land softly more than 200.
All methods learn with V-trace, and each worker's gradient is that of 64 steps in environments. With more workers,
synchronous methods therefore average over more experience for each step of the optimizer.

Every run has all its epochs, so the test episodes stop none. All methods share one learning rate, which is not tuned
for each. It and the target were set without validation episodes.
"""

from manyhands import Simulated, Specification
from manyhands.strategies import parse_strategy

NAME = "LunarLander"
TARGET = 100
STRATEGIES = ("all-reduce", "parameter-server:consistency=async", "fedavg", "impala")


def specifications() -> list[Specification]:
    several = [(strategy, workers, slow) for slow in ((), ("0:4",)) for workers in (2, 4, 8) for strategy in STRATEGIES]
    return [
        Specification(
            task="gym:LunarLander-v3/mlp:algorithm=v-trace,gamma=0.995,entropy=0.001,length=8",
            strategy=parse_strategy(strategy),
            cluster=Simulated(slow=slow),
            workers=workers,
            batch_size=8,
            lr=0.001,
            epochs=60,
            evaluate_every=4,
            test_samples=30,
        )
        for strategy, workers, slow in (("single", 1, ()), *several)
    ]
