"""Puts this folder on the path of imports."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))
REFERENCES = Path(__file__).parents[2] / "references"


@pytest.fixture(autouse=True)
def references_have_their_names(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Other tests load files with the same names, such as an exercise's ``pipeline.py``."""
    names = [file.stem for file in REFERENCES.glob("*.py")]
    monkeypatch.syspath_prepend(REFERENCES)
    for name in names:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield
    for name in names:
        sys.modules.pop(name, None)
