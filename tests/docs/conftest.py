"""Puts this folder on the path of imports, for the runner of pages."""

import copy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from manyhands.advice.searching.budget import Budget
from manyhands.kernels import choice
from manyhands.strategies import STRATEGIES
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES
from manyhands.tasks.partition import PARTITIONS
from manyhands.utils.config.values import Family, Value
from manyhands.utils.user_code.own_code import is_of_package
from shortcuts import bench_briefly, calibrate_briefly, let_cores_sleep

sys.path.insert(0, str(Path(__file__).parent))


def own_members() -> set[type[Value]]:
    """The classes from outside of the package that a family knows by name."""
    kinds = [Value]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    families = [kind.family for kind in kinds if isinstance(vars(kind).get("family"), Family)]  # or an option's name
    return {member for family in families for member in family.values() if not is_of_package(member)}


@pytest.fixture(autouse=True)
def classes_of_pages_are_forgotten() -> Iterator[None]:
    """A command that names ``FILE.py:NAME`` registers that class, and later tests would find it."""
    before = own_members()
    yield
    for member in own_members() - before:
        member.family.pop(member.name, None)


@pytest.fixture(autouse=True)
def folders_of_pages_leave_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a command also adds the file's folder to the path, where ``examples/own_loop.py`` would hide a helper."""
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.fixture(autouse=True)
def budgets_count_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For ``advise --budget``, each run takes a second, however busy the machine is."""

    def count_runs() -> int:
        return len(list(tmp_path.rglob("run.json")))

    monkeypatch.setattr("manyhands.cli.advise.Budget", lambda length: Budget(length, count_runs))


@pytest.fixture
def as_a_reader(monkeypatch: pytest.MonkeyPatch, short_runs_stand_for_long_ones: None) -> Iterator[None]:
    """A terminal of the usual width, no trackers' servers, and nothing left behind in the registers."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    registers = (STRATEGIES, PARTITIONS, PIPELINE_SCHEDULES)
    before = [copy.copy(register) for register in registers]
    yield
    for register, content in zip(registers, before, strict=True):
        register.clear()
        register.update(content)  # type: ignore[arg-type]


@pytest.fixture
def short_runs_stand_for_long_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shortened training gets the kernels of the whole one. No option shortens the measurements."""
    monkeypatch.setattr(choice, "FEWEST_LARGE_STEPS", 0)
    calibrate_briefly(monkeypatch)
    bench_briefly(monkeypatch)
    let_cores_sleep(monkeypatch)
