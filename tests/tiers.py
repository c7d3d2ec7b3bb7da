"""Which tests are slow. ``pytest`` runs the others, and ``pytest -m slow`` these.

- ``@pytest.mark.slow`` makes a test slow, and ``pytestmark = pytest.mark.slow`` a whole module.
- ``@pytest.mark.fast_cases("gossip", "fedavg")`` names the ids of the cases that are fast; the others are slow.
- Tests with a browser are slow.
"""

import re
from pathlib import Path

import pytest

SLOW_MODULE = re.compile(r"^pytestmark = .*\bpytest\.mark\.slow\b", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The fast tests do not import slow modules, some of which load large libraries."""
    if config.option.markexpr != "not slow" or not collection_path.match("test_*.py"):
        return None
    if SLOW_MODULE.search(collection_path.read_text(encoding="utf-8")):
        return True
    return None


def pytest_itemcollected(item: pytest.Function) -> None:
    fast_cases = item.get_closest_marker("fast_cases")
    if "browser" in item.fixturenames or (fast_cases and item.callspec.id not in fast_cases.args):
        item.add_marker(pytest.mark.slow)
