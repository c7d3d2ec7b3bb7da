"""Rounds to 97 % on MNIST with the 2NN, for different shares C of clients per round and batch sizes B.

    manyhands reproduce mcmahan-2nn

This repeats table 1 of McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data,
AISTATS, https://arxiv.org/abs/1602.05629. There are 100 clients with 600 samples each and one local epoch (E = 1). The
samples are distributed at random (IID), or sorted by digit with two shards per client (Non-IID). C = 0 means one client
per round. B = ∞ means that a client uses all its samples in one step. The paper's rounds to 97 %:

              IID             Non-IID
      C    B = ∞  B = 10    B = ∞  B = 10
      0     1455     316     4278    3275
      0.1   1474      87     1796     664
      0.2   1658      77     1528     619
      0.5      –      75        –     443
      1        –      70        –     380

Compare how the rounds depend on C, B and skew, not the numbers themselves. These details differ or are unknown:

- Learning rate: the paper tunes it for each cell but does not report it. For each B, we use one rate for C = 0 and one
  for larger cohorts, which ``mcmahan_rates.py`` chooses on validation images.
- Initial weights and pixels: the paper does not describe them. We use torch's default initialisation and pixels between
  0 and 1.
- Reading the curves: the paper makes them monotonic and interpolates between rounds. We evaluate after every round and
  count the first evaluation that reaches the target.
- Number of rounds: a cell stops when it reaches the target, or after as many rounds as in the paper.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from manyhands import RunView, Simulated, Specification
from manyhands.strategies import FedAvg
from manyhands.studies.reproduction import Published
from manyhands.tasks.partition import Iid, Shards

NAME = "McMahan et al. 2017, table 1: rounds to 97 % on MNIST"
TARGET = 0.97
CLIENTS = 100
SAMPLES = 600
"""per client"""
RATES = {10: (0.05, 0.2), SAMPLES: (0.25, 0.5)}
"""for each batch size, the learning rates with one client per round and with more"""


@dataclass(frozen=True)
class Cell:
    """A row of the paper's table: share of clients, batch size, and rounds to 97 % with IID and Non-IID clients."""

    share: float
    batch_size: int
    iid: int
    skewed: int

    @property
    def lr(self) -> float:
        alone, together = RATES[self.batch_size]
        return together if self.share else alone

    def name(self, partition: str) -> str:
        return f"{partition}, B = {'∞' if self.batch_size == SAMPLES else self.batch_size}, C = {self.share:g}"


CELLS = (
    Cell(0.0, 10, 316, 3275),
    Cell(0.1, 10, 87, 664),
    Cell(0.2, 10, 77, 619),
    Cell(0.5, 10, 75, 443),
    Cell(1.0, 10, 70, 380),
    Cell(0.0, SAMPLES, 1455, 4278),
    Cell(0.1, SAMPLES, 1474, 1796),
    Cell(0.2, SAMPLES, 1658, 1528),
)
PUBLISHED = Published(
    source="McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data, table 1",
    url="https://arxiv.org/abs/1602.05629",
    numbers={cell.name("IID"): cell.iid for cell in CELLS} | {cell.name("non-IID"): cell.skewed for cell in CELLS},
    unit="rounds",
    takes="25 min",
    reason="The paper reports no learning rates, initial weights or scaling of pixels. In every case, we need only 30 "
    "to 75 % of the published number of rounds.",
    unknown_settings="The learning rate alone changes the result by a factor of two: for non-IID, B = 10 and C = 0.1, "
    "we reach 97 % validation accuracy after 620 rounds with a rate of 0.05, and after 300 with 0.2.",
    chosen="For each B, we took the best of three learning rates on validation images, once for C = 0 and once for "
    "larger cohorts (`studies/mcmahan_rates.py`). The published quantity is the first round with 97 % test accuracy, "
    "so runs stop there.",
)


def specifications() -> list[Specification]:
    iid = [(Iid(), cell, cell.iid) for cell in CELLS]
    skewed = [(Shards(2), cell, cell.skewed) for cell in CELLS]
    return [
        Specification(
            task="mnist/mlp:normalise=false",
            strategy=FedAvg(fraction=max(cell.share, 1 / CLIENTS)),
            cluster=Simulated(),
            workers=CLIENTS,
            rounds=published,
            until=TARGET,
            batch_size=cell.batch_size,
            lr=cell.lr,
            partition=partition,
        )
        for partition, cell, published in iid + skewed
    ]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    """The first round after which a run has reached the target; nothing for runs that have not."""
    names = {(max(cell.share, 1 / CLIENTS), cell.batch_size): cell for cell in CELLS}
    found: dict[str, list[float]] = {name: [] for name in PUBLISHED.numbers}
    for run in runs:
        cell = names[run.specification["strategy"]["fraction"], run.specification["batch_size"]]
        reached = [row["round"] for row in run.history if row["test_accuracy"] >= TARGET]
        found[cell.name("IID" if run.specification["partition"] == "iid" else "non-IID")] += reached[:1]
    return found
