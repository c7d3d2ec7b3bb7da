"""``--memory``: a run is refused, or computes less at a time, or keeps state on disk; its result stays the same."""

import errno
import gc
import json
import shutil
import weakref
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from manyhands import compare, lab
from manyhands.cli.main import main
from manyhands.clusters.simulated.executors import footprint
from manyhands.clusters.simulated.executors.executor import Executor
from manyhands.clusters.simulated.executors.footprint import Footprint, plan_memory
from manyhands.optim.optimizers import SGD, AdamW, State
from manyhands.report.results.series import collect_series
from manyhands.runs.reading import RunView, find_runs
from manyhands.strategies import AllReduce, DiLoCo, FedAvg, Gossip
from manyhands.strategies.base import Strategy
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch import spill

WEIGHTS = 4 * (99 + 1) * 250
"""bytes"""
INPUTS, TARGETS = torch.randn(32, 99, generator=torch.Generator().manual_seed(0)), torch.arange(32) % 2
TASK = Task(model=partial(nn.Linear, 99, 250), train=(INPUTS, TARGETS), test=(INPUTS, TARGETS))


@pytest.fixture(autouse=True)
def empty_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(footprint, "used_memory", lambda: 0)


def specify(memory: str = "", **options: Any) -> Specification:
    usual = {"strategy": DiLoCo(), "workers": 8, "batch_size": 2, "epochs": 2, "optimizer": AdamW()}
    return Specification(cluster=Simulated(memory=memory), evaluate_early=False, **usual | options)


def runtime(memory: str = "", **options: Any) -> Runtime:
    return Runtime(lab.prepare(specify(memory, **options), TASK))


def results(folder: Path) -> list[bytes]:
    return [(folder / name).read_bytes() for name in ("model.safetensors", "history.jsonl", "ledger.json")]


@pytest.mark.slow
def test_the_estimate_counts_all_nodes_that_have_state() -> None:
    assert Footprint.of(runtime()).state == 8 * (3 * WEIGHTS + 4), "AdamW also counts its steps"
    assert Footprint.of(runtime(strategy=FedAvg(fraction=0.5))).state == (4 + 1) * WEIGHTS


@pytest.mark.slow
def test_the_state_of_your_own_optimizer_counts_as_it_is() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Sketched(SGD):
        def init(self, parameters: torch.Tensor) -> State:
            return {"table": torch.zeros(5000), "norms": parameters.view(-1, 250).norm(dim=1)}

    assert Footprint.of(runtime(optimizer=Sketched())).state == 8 * (WEIGHTS + 4 * (5000 + 100))


@pytest.mark.slow
def test_fewer_threads_compute_if_memory_is_short(tmp_path: Path) -> None:
    need = Footprint.of(runtime())
    assert plan_memory(runtime(f"{need.common + 3.5 * need.thread}B"), tmp_path, threads=16).threads == 3


@pytest.mark.slow
def test_a_budget_beyond_the_machine_is_not_believed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(footprint, "job_memory", lambda: 300_000)
    with pytest.raises(UserError, match=r"but this machine has 300 kB: use a smaller model"):
        plan_memory(runtime("64GB"), tmp_path, threads=1)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [AllReduce(), Gossip()], ids=str)
def test_the_gradients_of_a_small_model_do_not_pile_up_if_memory_is_short(
    strategy: Strategy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Workers of all-reduce ask for theirs at the same time, and those of gossip keep theirs while they wait."""
    alive: weakref.WeakSet[torch.Tensor] = weakref.WeakSet()
    counts, gradient = [], Executor._gradient

    def counting(*arguments: Any) -> tuple[torch.Tensor, torch.Tensor]:
        found = gradient(*arguments)
        alive.add(found[0])
        counts.append(len(alive))
        return found

    monkeypatch.setattr(Executor, "_gradient", counting)
    lab.train(specify("1MB", strategy=strategy, epochs=1, optimizer=SGD()), task=TASK, out=tmp_path)
    assert len(counts) == 16
    assert max(counts) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("on_disk", [False, True])
def test_what_an_earlier_run_has_left_is_freed(on_disk: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its nodes refer to each other, so they outlive it, above all if it has failed."""
    planned = runtime("1GB")
    gc.disable()
    try:
        nodes: list[object] = [spill.Spill(tmp_path if on_disk else None, room=0).hold(torch.zeros(WEIGHTS))]
        nodes.append(nodes)
        left = weakref.ref(nodes[0])
        del nodes
        monkeypatch.setattr(footprint, "used_memory", lambda: 0 if on_disk or left() is None else 2 * 10**9)
        plan_memory(planned, tmp_path, threads=1)
        assert left() is None
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_run_that_cannot_fit_is_refused_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match=r"^the simulation needs at least 50\d kB of memory, but --memory is 300kB: "):
        lab.train(specify("300kB"), task=TASK, out=tmp_path / "run")
    usage = shutil.disk_usage(tmp_path)._replace(free=10**6)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(UserError, match=r"^the simulated workers need at least 2\.4 MB, .* has 1 MB free: use fewer"):
        lab.train(specify("1MB"), task=TASK, out=tmp_path / "run")
    assert not list(tmp_path.iterdir())
    with pytest.raises(UserError, match=r"^'much' is not a size"):
        Simulated(memory="much")


@pytest.mark.slow
@pytest.mark.parametrize(("free", "spills"), [(10**9, False), (4 * 10**6, True)])
def test_by_default_state_goes_to_disk_if_little_memory_is_free(
    free: int, spills: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(footprint, "free_memory", lambda: free)
    folder = lab.train(specify(epochs=1), task=TASK, out=tmp_path / "run")
    assert ("spilled" in json.loads((folder / "run.json").read_text())) == spills


def by_repeating(folder: Path) -> None:
    lab.train(specify("1GB"), task=TASK, out=folder)


def by_resuming(folder: Path) -> None:
    lab.resume(folder, task=TASK, memory="1GB")


@pytest.mark.slow
@pytest.mark.parametrize("go_on", [by_repeating, by_resuming])
def test_after_a_full_disk_the_run_goes_on_with_more_memory(
    go_on: Callable[[Path], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    def fill(row: dict[str, Any]) -> None:
        if row["completed"] == 1:
            monkeypatch.setattr(spill._File, "write", full)

    whole = lab.train(specify(), task=TASK, out=tmp_path / "whole")
    with pytest.raises(RunError, match=r"^cannot keep the state of idle workers in .*broken \(No space left[^\n]*$"):
        lab.train(specify("1MB"), task=TASK, out=tmp_path / "broken", observer=fill)
    go_on(tmp_path / "broken")
    assert json.loads((tmp_path / "broken" / "run.json").read_text())["resumed"]
    assert results(tmp_path / "broken") == results(whole)


@pytest.mark.slow
def test_a_study_that_goes_on_with_more_memory_keeps_its_seeds_together(tmp_path: Path) -> None:
    for memory, seeds in (("1GB", [0]), ("2GB", [0, 1])):
        compare([specify(memory, workers=2, epochs=1)], seeds=seeds, task=TASK, out=tmp_path, jobs=1)
    (series,) = collect_series([RunView.read(folder) for folder in find_runs(tmp_path)])
    assert [run.specification["cluster"]["memory"] for run in series.runs] == ["1GB", "2GB"]
    assert series.label == "diloco"


@pytest.mark.slow
def test_the_command_takes_memory_also_when_it_resumes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def stop(row: dict[str, Any]) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt

    specification = replace(specify(), task="mnist-mini/mlp", samples=32, test_samples=8)
    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, out=tmp_path, observer=stop)
    assert main(["train", "--resume", str(tmp_path), "--memory", "1MB"]) != 0
    assert "but --memory is 1MB" in capsys.readouterr().err
    assert main(["train", "--resume", str(tmp_path), "--memory", "20MB"]) == 0
    weights = (tmp_path / "model.safetensors").stat().st_size
    assert json.loads((tmp_path / "run.json").read_text())["spilled"] > 8 * 2 * weights, "of 3 vectors for each worker"
