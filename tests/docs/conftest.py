"""Puts this folder on the path of imports, for the runner of pages."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from manyhands.advice.budget import Budget
from manyhands.utils.config.own_code import is_of_package
from manyhands.utils.config.values import Value

sys.path.insert(0, str(Path(__file__).parent))


def own_members() -> set[type[Value]]:
    """The classes from outside of the package that a family knows by name."""
    kinds = [Value]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    return {member for kind in kinds for member in vars(kind).get("family", {}).values() if not is_of_package(member)}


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
