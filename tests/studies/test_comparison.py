"""Comparing runs from Python."""

import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from briefed import without_summary
from manyhands import Simulated, Specification, Study, Task, compare, train, write_report
from manyhands.strategies import Gossip, LocalSGD
from manyhands.utils.errors import UserError


def make_task() -> Task:
    inputs = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    samples = (inputs, inputs.sum(1).gt(0).long())
    return Task(model=lambda: torch.nn.Linear(4, 2), train=samples, test=samples)


def specify(period: int, lr: float) -> Specification:
    return Specification(
        strategy=LocalSGD(period=period), lr=lr, workers=3, batch_size=5, epochs=2, cluster=Simulated(threads=1)
    )


SWEEP = [specify(period, lr) for period in (1, 4) for lr in (0.1, 0.5)]


@pytest.mark.slow
def test_a_sweep_is_a_frame_and_a_figure_and_grows_in_place(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "sweep"
    study = compare(SWEEP, out=out, task=make_task())
    assert len(without_summary(capsys.readouterr().err).splitlines()) == 4
    frame = study.frame()
    assert list(frame.columns[:5]) == ["strategy", "workers", "seed", "strategy.period", "lr"]
    table = frame.pivot_table("accuracy", index="strategy.period", columns="lr")
    assert table.shape == (2, 2)
    assert table.loc[4, 0.5] == study.runs[3].history[-1]["test_accuracy"]
    rows = study.frame(history=True)
    assert len(rows) == sum(len(run.history) for run in study.runs)
    assert rows["test_accuracy"].iloc[-1] == table.loc[4, 0.5]
    assert study.figure("accuracy_by_time", tmp_path / "sweep.pdf").read_bytes().startswith(b"%PDF")
    assert study.report.read_text().startswith("<!doctype html>")

    more = compare([*SWEEP, specify(8, 0.1)], seeds=(0, 1), out=out, task=make_task())
    told = without_summary(capsys.readouterr().err).splitlines()
    assert told[0] == f"4 of 10 runs are already in {out}"
    assert len(told) == 1 + 6
    assert len(more.frame()) == 10
    assert len(study.frame()) == 4, "the first study still has its own runs"
    assert study.figure("accuracy_by_time", tmp_path / "again.svg").exists()


@pytest.mark.slow
def test_a_cell_of_a_notebook_continues_after_an_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from manyhands.trainer.results.recorder import Recorder

    class Mine(Gossip):
        """Gossip of a cell, which nobody has registered."""

    def cell() -> str:
        runs = [Specification(strategy=Mine(), workers=3, batch_size=5, epochs=3, seed=seed) for seed in (0, 1)]
        study = compare(runs, out=tmp_path / "cell", task=make_task(), jobs=1, quiet=True)
        return "".join((run.folder / "history.jsonl").read_text() for run in study.runs)

    record, left = Recorder.record, [6]

    def stop(*arguments: object, **options: object) -> object:
        left[0] -= 1
        if not left[0]:
            raise KeyboardInterrupt
        return record(*arguments, **options)  # type: ignore[arg-type]

    with monkeypatch.context() as patch:
        patch.setattr(Recorder, "record", stop)
        with pytest.raises(KeyboardInterrupt):
            cell()
    continued = cell()
    assert cell() == continued
    assert left == [0]
    for folder in (tmp_path / "cell").glob("mine-*"):
        assert "mine" in (folder / "run.json").read_text()


@pytest.mark.slow
def test_without_pandas_there_is_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    study = compare(SWEEP[:1], out=tmp_path / "one", task=make_task(), quiet=True)
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(UserError, match=r"^frame\(\) needs pandas: pip install pandas$"):
        study.frame()


def test_nothing_to_compare(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="there is nothing to compare"):
        compare([], out=tmp_path / "none")
    assert not (tmp_path / "none").exists()


@pytest.mark.slow
def test_planned_runs_stay_in_their_series(tmp_path: Path) -> None:
    study = compare(SWEEP[:2], seeds=[0, 1], out=tmp_path, task=make_task(), quiet=True, jobs=1)
    for run in study.runs:
        if run.seed == 1 or run.specification["lr"] == 0.5:
            shutil.rmtree(run.folder)
    assert list(Study.read(tmp_path).table().to_frame().index) == [
        "local-sgd · lr 0.1 (not begun with 1 of 2 seeds)",
        "local-sgd · lr 0.5 (not begun with 2 of 2 seeds)",
    ]
    assert "not begun with 2 of 2 seeds" in write_report(tmp_path, tmp_path / "again.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_runs_of_a_task_that_behaves_otherwise_are_no_further_seeds(tmp_path: Path) -> None:
    def task_with(*, trains_bias: bool) -> Task:
        def model() -> torch.nn.Module:
            layer = torch.nn.Linear(4, 2)
            layer.bias.requires_grad_(trains_bias)
            return layer

        return replace(make_task(), model=model)

    for seed, trains_bias in enumerate([True, True, False]):
        train(
            replace(SWEEP[0], seed=seed), task=task_with(trains_bias=trains_bias), out=tmp_path / str(seed), quiet=True
        )
    assert Study.read(tmp_path).table().to_frame()["seeds"].tolist() == [2, 1]
