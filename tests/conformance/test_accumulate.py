"""Accumulating the gradients of micro-batches is training on the whole batch, whatever the strategy."""

from collections.abc import Callable
from pathlib import Path

import pytest
from pool import ProcessPool
from table import distance, specify, task_of, train
from toys import Normed, toy

from manyhands.optim.optimizers import LARS, SGD
from manyhands.strategies import STRATEGIES, parse_strategy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

OPTIMIZER = SGD(momentum=0.9, weight_decay=1e-2)

SENT = {"zero": (1 + 3) / 2}
"""how many times as much a strategy sends: here, gradients after each micro-batch, but weights once in a step"""
ALIKE = ("alone", "fedbn", "fedopt", "fedper", "slow-momentum", "sparse-loco", "noloco", "eager-diloco", "push-sum")
"""they take their local steps as fedavg, diloco or gossip do"""


@pytest.mark.parametrize(
    "name", [one for one in STRATEGIES if not parse_strategy(one).order_matters and one not in ALIKE]
)
def test_micro_batches_end_where_whole_batches_do(name: str, tmp_path: Path) -> None:
    parts = train(
        specify(name, workers=3, optimizer=OPTIMIZER, batch_size=3, accumulate=3),
        task_of(name, samples=54),
        tmp_path / "parts",
    )
    nine = train(
        specify(name, workers=3, optimizer=OPTIMIZER, batch_size=9), task_of(name, samples=54), tmp_path / "nine"
    )
    assert distance(nine.weights, parts.weights) <= 1e-6
    for row, other in zip(nine.history, parts.history, strict=True):
        assert row["samples"] == other["samples"]
        assert other["bytes"] == pytest.approx(SENT.get(name, 1) * row["bytes"], rel=1e-3)
        assert (other["train_loss"] or 0) == pytest.approx(row["train_loss"] or 0, rel=1e-5)
    if name != "pipeline":  # which always computes micro-batches, as many as its option says
        assert parts.history[-1]["seconds"] > nine.history[-1]["seconds"], "each micro-batch has an overhead"


def test_another_batch_size_ends_elsewhere(tmp_path: Path) -> None:
    eight, nine = (
        train(specify("all-reduce", workers=3, optimizer=OPTIMIZER, batch_size=size), toy(), tmp_path / str(size))
        for size in (8, 9)
    )
    assert distance(nine.weights, eight.weights) > 1e-3


def test_processes_accumulate_as_the_simulation_does(pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    """With batch norm, whose statistics are those of micro-batches in both, and norms of whole layers."""
    options = {"optimizer": LARS(trust=0.1), "batch_size": 3, "accumulate": 3}
    specification = specify("all-reduce", workers=2, **options)
    simulated = train(specification, toy(Normed), tmp_path / "simulated")
    real = pool(2).train(specification, toy(Normed), tmp_path / "real")
    assert distance(simulated.weights, real.weights) <= 1e-6
    assert real.history[-1]["bytes"] == simulated.history[-1]["bytes"]
