"""A finished run that goes on to a greater length is the run that had this length at once, or it is refused by name."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pool import ProcessPool
from table import Run, harsh, harsh_task, task_of, train
from toys import Dropped

from manyhands.optim.schedule import Constant
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

PERIODS = ["local-sgd:period=5", "eager-diloco:period=5", "streaming-diloco:period=5,fragments=2,overlap=2"]
"""that do not divide the 8 steps of the shorter run"""
GROWING = ["fedavg"]
"""``test_variants`` lets all others grow"""
REFUSED = ["decoupled-diloco", "fedbuff", "parameter-server:consistency=ssp:2", "post-local-sgd"]


def steady(variant: str, length: int, **options: Any) -> Specification:
    return harsh(variant, length, **{"schedule": Constant()} | options)


def assert_is_uninterrupted(grown: Run, whole: Run) -> None:
    assert grown.files() == whole.files()
    ours, theirs = RunFolder(grown.folder).read_run(), RunFolder(whole.folder).read_run()
    for entry in ("specification", "status", "facts", "warnings", "understood", "changes"):
        assert ours.get(entry) == theirs.get(entry)


@pytest.mark.parametrize("variant", [*GROWING, *PERIODS, "post-local-sgd:period=5,switch=0"])
def test_two_and_then_three_is_three_at_once(variant: str, tmp_path: Path) -> None:
    task = harsh_task(variant)
    whole = train(steady(variant, 3), task, tmp_path / "whole")
    train(steady(variant, 2), task, tmp_path / "grown")
    rows: list[dict[str, Any]] = []
    assert_is_uninterrupted(train(steady(variant, 3), task, tmp_path / "grown", observer=rows.append), whole)
    assert [row["completed"] for row in rows] in ([3], [2, 3])


@pytest.mark.parametrize("variant", REFUSED)
def test_the_others_are_refused_by_name(variant: str, tmp_path: Path) -> None:
    task, name = task_of(variant, Dropped, 120), parse_strategy(variant).name
    before = train(steady(variant, 2), task, tmp_path).files()
    with pytest.raises(UserError, match=f"because {name} (is asynchronous|plans its steps).*--pretrained"):
        train(steady(variant, 3), task, tmp_path)
    assert Run(tmp_path).files() == before


@pytest.mark.parametrize(
    ("variant", "fault"),
    [
        ("all-reduce", "crash:1@step:3,rejoin@step:10"),
        ("gossip", "crash:1@epoch:1,rejoin@epoch:2"),
        ("local-sgd:period=5", "crash:2@step:6"),
        ("data-parallel", "crash:0@step:6,rejoin@step:14"),
        ("fedavg:fraction=0.5,privacy=dp:1,2", "crash:1@round:1,rejoin@round:3"),
    ],
)
def test_crashes_and_returns_happen_as_in_the_longer_run(variant: str, fault: str, tmp_path: Path) -> None:
    task = task_of(variant, samples=120)
    short, long = (steady(variant, length, faults=[fault]) for length in (2, 4))
    train(short, task, tmp_path / "grown")
    assert_is_uninterrupted(train(long, task, tmp_path / "grown"), train(long, task, tmp_path / "whole"))


@pytest.mark.parametrize("variant", ["local-sgd:period=5", "scaffold:fraction=0.5"])
def test_an_exponential_schedule_lets_a_run_go_on(variant: str, tmp_path: Path) -> None:
    task = task_of(variant, Dropped, 120)
    short, long = (steady(variant, length, schedule="exponential:0.7") for length in (2, 4))
    train(short, task, tmp_path / "grown")
    assert_is_uninterrupted(train(long, task, tmp_path / "grown"), train(long, task, tmp_path / "whole"))


@pytest.mark.parametrize("variant", ["local-sgd:period=5", "scaffold:fraction=0.5"])
def test_real_processes_go_on_too(variant: str, pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    task = task_of(variant, Dropped, 120)
    short, long = (replace(steady(variant, length), workers=2) for length in (2, 3))
    whole = pool(3).train(long, task, tmp_path / "whole")
    pool(3).train(short, task, tmp_path / "grown")
    grown = pool(3).train(long, task, tmp_path / "grown")
    assert grown.files()["model.safetensors"] == whole.files()["model.safetensors"]
    assert [row["test_loss"] for row in grown.history] == [row["test_loss"] for row in whole.history]
