"""A study that is repeated with more epochs or rounds goes on from the runs that it has."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.runs.folder import RunFolder
from shortcuts import write_no_page

pytestmark = pytest.mark.slow

INPUTS = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, 0] > 0).long()
TASK = mh.Task(model=lambda: nn.Linear(4, 2), train=(INPUTS[:60], TARGETS[:60]), test=(INPUTS[60:], TARGETS[60:]))


@pytest.fixture(autouse=True)
def pages_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    write_no_page(monkeypatch)


def planned(epochs: int, *strategies: str) -> list[mh.Specification]:
    return [mh.Specification(strategy=name, workers=4, batch_size=5, lr=0.3, epochs=epochs) for name in strategies]


def compare(runs: list[mh.Specification], out: Path, jobs: int = 1, seeds: tuple[int, ...] = ()) -> list[Path]:
    mh.compare(runs, task=TASK, out=out, jobs=jobs, seeds=seeds)
    return [out / name for name in RunFolder(out).read_json("study.json")["runs"]]


def results(runs: list[Path]) -> list[object]:
    names = ("model.safetensors", "history.jsonl", "early.jsonl", "ledger.json")
    return [(run.name, name, (run / name).read_bytes()) for run in runs for name in names if (run / name).exists()]


def have_grown(runs: list[Path]) -> list[bool]:
    return ["grown_from" in RunFolder(run).read_run() for run in runs]


@pytest.mark.parametrize("jobs", [1, 2])
def test_it_equals_a_fresh_study_and_keeps_the_shorter_runs(
    jobs: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out, strategies = tmp_path / "study", ("local-sgd:period=4", "fedavg:fraction=0.5", "fedasync")
    shorter = compare(planned(2, *strategies), out, jobs, (0, 1))
    before = results(shorter)
    capsys.readouterr()
    longer = compare(planned(3, *strategies), out, jobs, (0, 1))
    said = "".join(capsys.readouterr())
    assert f"4 of 6 runs continue from shorter ones in {out}" in said
    assert said.count("cannot go on to 3 rounds, because fedasync is asynchronous") == 2
    assert have_grown(longer) == [True, True, False] * 2
    assert results(longer) == results(compare(planned(3, *strategies), tmp_path / "fresh", 1, (0, 1)))

    assert results(compare(planned(2, *strategies), out, jobs, (0, 1))) == before
    assert "6 of 6 runs are already" in "".join(capsys.readouterr())


def test_a_study_can_have_both_lengths(tmp_path: Path) -> None:
    compare(planned(2, "gossip"), tmp_path / "study")
    both = [*planned(2, "gossip"), *planned(4, "gossip")]
    runs = compare(both, tmp_path / "study")
    assert have_grown(runs) == [False, True]
    assert results(runs) == results(compare(both, tmp_path / "fresh"))


def test_other_options_are_no_shorter_run(tmp_path: Path) -> None:
    compare(planned(2, "gossip"), tmp_path)
    assert have_grown(compare([replace(run, lr=0.1) for run in planned(3, "gossip")], tmp_path)) == [False]


def test_a_run_that_has_grown_in_its_folder_is_not_taken_for_the_shorter_one(tmp_path: Path) -> None:
    (first,) = compare(planned(2, "gossip"), tmp_path)
    mh.train(planned(3, "gossip")[0], task=TASK, out=first, quiet=True)
    (again,) = compare(planned(2, "gossip"), tmp_path)
    assert [RunFolder(run).read_last_row()["completed"] for run in (first, again)] == [3, 2]
