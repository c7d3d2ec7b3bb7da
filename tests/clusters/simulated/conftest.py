"""Puts this folder on the path of imports, for its helpers."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture(autouse=True)
def examinations_are_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shared_profiling.STATELESS", ("scripted",))
