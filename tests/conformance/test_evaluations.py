"""An evaluation of an asynchronous server does not wait for slow workers; only the end of the training does."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from pool import ProcessPool
from table import specify, train
from toys import Stuck, toy

from manyhands.trainer.options.cluster import Simulated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

NOBODY_WAITS = [
    "fedasync",
    "fedbuff",
    "parameter-server:consistency=async",
    "parameter-server:servers=2,consistency=async",
]


@pytest.mark.parametrize("variant", [*NOBODY_WAITS, "elastic-averaging"])
def test_in_the_simulation(variant: str, tmp_path: Path) -> None:
    specification = specify(variant, workers=4, epochs=3, cluster=Simulated(slow=("0:1000",)))
    seconds = [row["seconds"] for row in train(specification, toy(), tmp_path / "run").history]
    assert 0 < seconds[1] < seconds[2] < seconds[3] / 20


@pytest.mark.parametrize("variant", NOBODY_WAITS)
def test_on_processes(variant: str, pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    """Worker 1 starts only after five of the six evaluations. If the others waited for it, these would never come."""
    specification = specify(variant, workers=3, epochs=6, batch_size=40)
    task = toy(partial(Stuck, tmp_path / "run" / "history.jsonl"))
    run = pool(specification.nodes).train(specification, task, tmp_path / "run")
    assert [row["completed"] for row in run.history] == list(range(7))
    first, slow, third = (node["messages_sent"] for node in run.ledger["nodes"][:3])
    assert slow < first + third
