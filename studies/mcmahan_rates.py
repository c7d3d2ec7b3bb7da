"""Chooses the learning rates of ``mcmahan_2nn.py``, on validation images and with another seed.

    manyhands compare --from studies/mcmahan_rates.py

For each batch size, three rates are tried with one client per round, and with ten, which stand for all larger cohorts.
The clients are non-IID, because that is less stable. A run takes at most as many rounds as the paper needs. The rate
that reaches 97 % first wins, or else the one with the best validation accuracy.
"""

from manyhands import Specification
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Shards

NAME = "McMahan et al. 2017: learning rates"
TARGET = 0.97
RATES = {10: (0.05, 0.1, 0.2), 600: (0.25, 0.5, 1.0)}
"""for each batch size"""
CASES = ((0.01, 10, 3280), (0.01, 600, 4280), (0.1, 10, 680), (0.1, 600, 1800))
"""share of the clients, batch size, and rounds"""


def specifications() -> list[Specification]:
    return [
        Specification(
            task="mnist/mlp:normalise=false",
            strategy=FedAvg(fraction=share),
            workers=100,
            partition=Shards(2),
            batch_size=batch_size,
            lr=lr,
            rounds=rounds,
            validation=0.1,
            until=TARGET,
            evaluate_every=20,
            test_samples=100,
            seed=100,
        )
        for share, batch_size, rounds in CASES
        for lr in RATES[batch_size]
    ]
