"""Every strategy with each of its options, in one test: what surrounds a run changes none of its bits, bytes and times.

Each comparison differs in several things at once. If one fails, try the variant in the files that change one thing:
``test_subclasses``, ``test_defaults``, ``test_resume``, ``test_longer`` and ``test_dry_run``.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from table import (
    COVERING,
    Interrupt,
    Run,
    assert_is_predicted,
    empty_subclass,
    harsh,
    harsh_task,
    train,
)
from toys import in_float32

from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.studies.conformance.runs import difference
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from script_defaults import unusual_defaults

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

AGGREGATING = [
    "fedavg:aggregation=median,bucket=2",
    "fedavg:aggregation=uniform,secure=true",
    "fedavg:cohort=weighted,fraction=0.5,over_selection=0.5",
    "fedavg:aggregation=median,deadline=1us",
    "fedbuff:aggregation=median,buffer=6",
    "parameter-server:aggregation=median,bucket=2",
]
LENGTH = 3
EVALUATED_ALIKE = (
    *("all-reduce:", "fedavg:aggregation", "gossip:", "parameter-server:compression", "parameter-server:aggregation"),
    *("diloco:compression", "fedbn", "feddyn", "fednova", "fedopt", "fedprox", "zero:stage=1"),
)
"""the beginnings of variants whose exchanges and evaluations take turns as those of another variant do"""


def setting(variant: str, length: int = LENGTH) -> Specification:
    return harsh(variant, length, schedule="exponential:0.7", kernels="torch")


def in_pieces(variant: str, task: Task, folder: Path) -> Run:
    """Train as far as the strategy allows with stops, and then for one more epoch or round than was planned."""
    strategy = parse_strategy(variant)
    if not strategy.evaluates_while_training:
        first = setting(variant, LENGTH if strategy.name == "post-local-sgd" else LENGTH - 1)  # which plans its steps
        with pytest.raises(KeyboardInterrupt):
            train(first, task, folder, observer=Interrupt(2))
        train(first, task, folder)
    return train(setting(variant), task, folder)


@pytest.mark.parametrize("variant", [*COVERING, *AGGREGATING])
def test_subclasses_defaults_stops_and_evaluations_change_nothing(variant: str, tmp_path: Path) -> None:
    specification, task = setting(variant), harsh_task(variant)
    task, strategy = replace(task, model=partial(in_float32, task.model)), specification.strategy
    subclassed = replace(specification, strategy=empty_subclass(strategy))
    with unusual_defaults():
        whole = train(subclassed, task, tmp_path / "whole")

    pieces = in_pieces(variant, task, tmp_path / "pieces")
    assert pieces.files_without_census() == whole.files_without_census()
    assert RunFolder(pieces.folder).read_run()["status"] == "finished"
    assert [row["completed"] for row in pieces.history] == list(range(LENGTH + 1))

    if variant.startswith(EVALUATED_ALIKE) and "deadline" not in variant:
        assert_is_predicted(pieces, specification, task)
        return
    seldom = replace(specification, evaluate_every=2, cluster=replace(specification.cluster, threads=2))
    run = train(seldom, task, tmp_path / "seldom")
    assert_is_predicted(run, seldom, task)
    if strategy.evaluates_while_training or not strategy.order_matters:  # or a pause changes the order of messages
        assert not difference(whole, run)
