"""Strategies with the package's own kernels, on both clusters and compared with PyTorch."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from pool import ProcessPool
from table import Interrupt, Run, distance, specify, train
from torch import nn
from toys import toy

from manyhands import lab
from manyhands.kernels.native import library
from manyhands.learner.fallback import Unsupported
from manyhands.tasks.registry import load_task
from manyhands.trainer.options.cluster import Simulated

pytestmark = pytest.mark.slow

GetPool = Callable[[int], ProcessPool]


@pytest.fixture(autouse=True)
def compiled() -> None:
    try:
        library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


@pytest.mark.parametrize("name", ["all-reduce", "scaffold", "fedprox:mu=0.1"])
def test_they_change_neither_the_result_nor_the_bytes(name: str, pool: GetPool, tmp_path: Path) -> None:
    task = load_task("mnist-mini/lenet5").first(120)
    task = replace(task, test=task.test.first(30))
    specification = specify(name, workers=3, lr=0.05, kernels="native")
    simulated = train(specification, task, tmp_path / "simulated")
    again = train(replace(specification, kernels="auto"), task, tmp_path / "again")
    plain = train(replace(specification, kernels="torch"), task, tmp_path / "plain")
    real = pool(specification.nodes).train(specification, task, tmp_path / "real")
    assert again.files() == simulated.files()
    assert 0 < distance(plain.weights, simulated.weights) < 1e-5
    assert distance(simulated.weights, real.weights) < 1e-6
    for ours, theirs in zip(simulated.ledger["nodes"], real.ledger["nodes"], strict=True):
        assert [ours[key] for key in ("bytes_sent", "messages_sent")] == [
            theirs[key] for key in ("bytes_sent", "messages_sent")
        ]
    for run in (simulated, real):
        assert json.loads((run.folder / "run.json").read_text())["kernels"] == {"chosen": "native", "why": "asked for"}


@pytest.mark.parametrize("name", ["diloco:period=5", "fedprox:mu=0.1,fraction=1"])
def test_a_transformer_gets_the_same_bits_on_more_cores_and_after_an_interruption(
    name: str, pool: GetPool, tmp_path: Path
) -> None:
    task = load_task("addition/gpt:layers=1,width=16,heads=2").first(210)
    task = replace(task, test=task.test.first(30))
    specification = specify(name, workers=3, batch_size=2, lr=0.01)
    whole = train(specification, task, tmp_path / "whole")
    assert json.loads((whole.folder / "run.json").read_text())["kernels"]["chosen"] == "native"
    with pytest.raises(KeyboardInterrupt):
        train(replace(specification, cluster=Simulated(threads=3)), task, tmp_path / "parts", observer=Interrupt(1))
    assert Run(lab.resume(tmp_path / "parts", task=task)).files() == whole.files()
    plain = train(replace(specification, kernels="torch"), task, tmp_path / "plain")
    real = pool(specification.nodes).train(specification, task, tmp_path / "real")
    assert 0 < distance(plain.weights, whole.weights) < 1e-4
    assert distance(real.weights, whole.weights) < 1e-4


def test_a_run_that_goes_on_without_them_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    task = replace(toy(samples=16), model=lambda: nn.Linear(6, 3))
    with pytest.raises(KeyboardInterrupt):
        train(specify("single", 1), task, tmp_path, observer=Interrupt(1))
    monkeypatch.setattr("manyhands.kernels.choice.MOST_THREADS", 0)
    lab.resume(tmp_path, task=task)
    assert "goes on without its native kernels, and rounds differently (auto: each process" in capsys.readouterr().err
