"""Tests of users' programs also run with the code that only large programs reach: on the far side of the thresholds.

A test with the mark ``both_sides`` runs twice, and `crossed` sends some of a test's cases there. ``pytest -m far_side``
runs all of these, which are slow tests. `thresholds` lists what is lowered for them.
"""

import gc
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

import thresholds


def far(*values: Any) -> Any:
    """Return a case of a parametrized test that runs with lowered thresholds."""
    return pytest.param(*values, id="-".join([*map(_name, values), "far"]), marks=_far_marks())


def crossed(cases: Iterable[Any], ways: Sequence[Any], each: int = 2) -> list[Any]:
    """Pair every case with ``each`` of the ways, which take turns. Every other pair runs with lowered thresholds."""
    pairs = []
    for number, case in enumerate(cases):
        for turn in range(each):
            way = ways[(number + turn) % len(ways)]
            pairs.append(far(case, way) if turn % 2 else (case, way))
    return pairs


def _far_marks() -> list[pytest.MarkDecorator]:
    return [pytest.mark.far_side, pytest.mark.slow]


def _name(value: Any) -> str:
    return str(value) if isinstance(value, str | int) else getattr(value, "__name__", type(value).__name__)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "far_side: runs with lowered thresholds")
    config.addinivalue_line("markers", "both_sides: runs as it is, and again with lowered thresholds")


@pytest.hookimpl(trylast=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.definition.get_closest_marker("both_sides"):
        near = pytest.param("near", id=pytest.HIDDEN_PARAM)
        metafunc.parametrize("side_of_thresholds", [near, pytest.param("far", marks=_far_marks())], indirect=True)


@pytest.fixture(autouse=True)
def side_of_thresholds(request: pytest.FixtureRequest) -> None:
    if request.node.get_closest_marker("far_side"):
        request.getfixturevalue("lowered_thresholds")


@pytest.fixture
def lowered_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tiny programs take the code of large ones, also on real workers."""
    thresholds.lower(monkeypatch.setattr)
    gc.collect()
    gc.freeze()  # large runs collect garbage, and would visit all libraries that were imported since the last freeze
