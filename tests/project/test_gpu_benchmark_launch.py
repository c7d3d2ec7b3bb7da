"""The GPU benchmark's runs of ``launch`` work on the processor: a coded and an exact one, each against DDP."""

import importlib
from pathlib import Path

import pytest

import forked

pytestmark = [pytest.mark.slow, pytest.mark.unix]


@pytest.mark.parametrize("way", ["eden with slices", "--shares 3,1"])
def test_the_check_passes(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    benchmark = importlib.import_module("gpu_launch")
    monkeypatch.setattr(benchmark, "PYTHON", forked.python())
    assert "ms per step over gloo" in benchmark.checks()[f"launch: {way}"].act("cpu").text
