"""The results of a few small runs, which a refactoring may not change.

If a change is meant to change these, say why in the commit, and write down the new ones.
"""

from pathlib import Path

import pytest

from manyhands import Specification, train
from manyhands.clusters.cluster import Simulated
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.training.optimizer import SGD

GOLDEN = {
    "single": (0.02655426, 0.62514, 0),
    "all-reduce": (0.021372986, 0.94959, 2260800),
    "parameter-server": (0.032018899, 0.94959, 3014400),
    "parameter-server:consistency=async": (0.022002208, 0.95860, 3014400),
    "gossip": (0.013938121, 1.00078, 3014400),
    "gossip:topology=exponential": (0.014167034, 0.98991, 4521600),
    "local-sgd:period=3": (0.015958586, 0.99801, 753600),
    "fedavg:fraction=0.5,local_epochs=2": (0.027881978, 0.85338, 251200),
    "all-reduce:collective=tree": (0.030723386, 0.94959, 2260800),
    "data-parallel": (0.049637114, 0.94193, 5090400),
    "parameter-server:consistency=ssp:2,servers=2": (0.024131204, 0.93195, 3014400),
    "peer-gradients:compression=top-k:100": (0.022365255, 1.14247, 115200),
    "gossip:compression=int8,topology=star": (0.022541695, 1.03079, 569808),
    "push-sum": (0.014742688, 0.96616, 1507584),
    "ad-psgd": (0.009633192, 1.04928, 816400),
    "post-local-sgd:period=3": (0.019342586, 0.96484, 1695600),
    "slow-momentum:period=3": (0.015958586, 0.81804, 753600),
    "diloco:period=3": (0.015958586, 0.74769, 753600),
    "decoupled-diloco:period=3": (0.009844584, 0.83429, 879200),
    "streaming-diloco": (0.013842244, 1.06887, 313992),
    "eager-diloco": (0.013455736, 1.31489, 188400),
    "sparse-loco:period=3": (0.028723777, 1.49779, 20160),
    "noloco:period=3": (0.013740339, 0.98267, 502400),
    "demo": (0.058864556, 1.06010, 62784),
    "elastic-averaging:period=3": (0.011643667, 1.29662, 1067600),
    "fedprox:fraction=0.5,mu=0.5": (0.028362084, 0.88412, 502400),
    "scaffold:fraction=0.5,server_lr=0.7": (0.031312443, 0.94658, 1004800),
    "fednova": (0.015670819, 1.06499, 502432),
    "fedopt": (0.015670745, 1.39222, 502400),
    "feddyn:fraction=0.5": (0.028783527, 0.72961, 502400),
    "fedsgd": (0.015324851, 1.90528, 502400),
    "fedasync": (0.011185683, 1.29004, 502400),
    "fedbuff:buffer=2": (0.011021853, 1.09575, 502400),
    "fedper": (0.013081087, 1.00433, 0),
}
"""by strategy: seconds on the simulated clock, test loss, bytes sent by all nodes, after the last epoch or round"""


@pytest.mark.parametrize("strategy", GOLDEN)
def test_last_row(strategy: str, tmp_path: Path) -> None:
    seconds, loss, sent = GOLDEN[strategy]
    row = last_row(strategy, tmp_path / "run")
    assert row["seconds"] == pytest.approx(seconds, rel=1e-9)
    assert row["test_loss"] == pytest.approx(loss, rel=1e-3)  # processors differ in the last bits, and these grow
    assert row["bytes"] == sent


def last_row(strategy: str, folder: Path) -> dict[str, float]:
    specification = Specification(
        task="mnist-mini/logistic",
        samples=600,
        strategy=parse_strategy(strategy),
        cluster=Simulated(slow=() if strategy == "single" else ("1:2",), jitter=0.1),
        workers=1 if strategy == "single" else 4,
        epochs=2,
        batch_size=25,
        lr=0.02,
        optimizer=SGD(momentum=0.5, weight_decay=1e-4),
        partition=PARTITIONS.parse("iid" if parse_strategy(strategy).pools_data else "dirichlet:1"),
        seed=3,
    )
    history: list[dict[str, float]] = RunFolder(train(specification, out=folder)).read_history()
    return history[-1]
