"""Lets the processes of pytest share the files of a long fixture, which each of them would otherwise make again."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from filelock import FileLock


def shared_folder(factory: pytest.TempPathFactory, name: str) -> Path:
    """A temporary folder that is the same for all processes of this test run."""
    base = factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"shared-{name}"
    folder.mkdir(exist_ok=True)
    return folder


def once(folder: Path, name: str, make: Callable[[], object]) -> None:
    """Call ``make`` unless another process does so for this folder and name. In that case, wait until it is done."""
    started, finished = folder / f".{name}.started", folder / f".{name}.finished"
    with FileLock(folder / f".{name}.lock"):
        if not started.exists():
            started.touch()
            make()
            finished.touch()
    assert finished.exists(), f"the fixture has failed in an earlier test; its files are in {folder}"
