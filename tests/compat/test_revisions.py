"""What becomes of stored runs and studies when manyhands has changed."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from briefed import without_summary
from manyhands import Specification, Task, lab
from manyhands._compat.legacy import Legacy
from manyhands._compat.revisions import REVISIONS, Revision, revised
from manyhands.learner.adapters import adapt
from manyhands.plugins.zoo.models import build
from manyhands.report.folders import read_run
from manyhands.report.results.series import collect_series
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Gossip
from manyhands.studies.grid import StudyPlan
from manyhands.studies.study import StudyTasks, run_study
from manyhands.tasks.partition.features import Groups
from manyhands.trainer.cluster import Processes
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.utils.errors import UserError

ALL_REDUCE = Specification(task="mnist-mini/logistic", samples=128, test_samples=20, workers=2, epochs=2)
GOSSIP = replace(ALL_REDUCE, strategy=Gossip())
FIX = Revision("mixes better", lambda specification, task, model: specification.strategy.name == "gossip")


def stopped(specification: Specification, out: Path) -> RunFolder:
    def stop(row: Any) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, out=out, observer=stop)
    assert RunFolder(out).checkpoints()
    return RunFolder(out)


def as_of_a_release(run: RunFolder) -> None:
    """With digests of the package's files, and without revisions and some options."""
    record = run.read_run()
    record["format"] = 1
    record["source"] |= {"manyhands": "0.0.9", "files": {"manyhands/config/values.py": "108bae641c738f26"}}
    del record["source"]["revisions"], record["specification"]["warm_up"], record["specification"]["faults"]
    del record["specification"]["strategy"]["compression"], record["specification"]["cluster"]["jitter"]
    run.write_json("run.json", record)


def study(out: Path, *specifications: Specification, task: Task | None = None) -> tuple[list[str], list[str]]:
    """The runs that were trained, and what was told."""
    trained: list[str] = []
    told: list[str] = []

    class Shown:
        @contextmanager
        def run(self, label: str, specification: Specification) -> Iterator[None]:
            trained.append(specification.strategy.name)
            yield None

    plan = StudyPlan(name="study", specifications=specifications)
    run_study(plan, out, tasks=StudyTasks(task), watching=lambda count: nullcontext(Shown()), tell=told.append)
    return trained, told


@pytest.mark.slow
@pytest.mark.parametrize("way", ["train", "resume"])
@pytest.mark.parametrize("concerned", [False, True])
def test_a_stopped_run_of_a_release_continues(
    way: str, concerned: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    specification = replace(GOSSIP if concerned else ALL_REDUCE, epochs=3)
    whole, run = lab.train(specification, out=tmp_path / "whole"), stopped(specification, tmp_path / "run")
    as_of_a_release(run)
    monkeypatch.setitem(REVISIONS, 1000, FIX)
    if way == "train":
        lab.train(specification, out=run.path)
    else:
        lab.resume(run.path)
    assert run.read_run()["resumed"]
    assert (run.path / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    for lines in (without_summary(capsys.readouterr().err).splitlines(), run.read_run()["warnings"]):
        assert ["although manyhands now mixes better" in line for line in lines] == [True] * concerned


@pytest.mark.slow
def test_a_dataset_is_known_again_although_a_release_read_it_whole(tmp_path: Path) -> None:
    class Items(torch.utils.data.Dataset[Any]):
        def __len__(self) -> int:
            return len(samples[1])

        def __getitem__(self, place: int) -> Any:
            return samples[0][place], samples[1][place]

    samples = torch.arange(256.0).view(64, 4) / 256, torch.arange(64) % 4
    whole, lazy = (Task(model=Dense, train=data, test=data) for data in (samples, Items()))
    specification = Specification(workers=2, epochs=1)
    study(tmp_path, specification, task=whole)
    (run,) = (RunFolder(file.parent) for file in tmp_path.glob("*/run.json"))
    as_of_a_release(run)
    stored = run.read_run()["source"]
    now = Fingerprint(lab.prepare(specification, lazy)).source
    assert stored["data"] != now["data"]

    def is_known(task: Task) -> bool:
        return Legacy({"source": stored}).has_data_of(lab.prepare(specification, task).task, stored)

    assert is_known(lazy)
    samples[0][40] = 0
    assert not is_known(replace(lazy, train=Items()))


@pytest.mark.slow
def test_an_option_that_a_release_lacked_had_its_default(tmp_path: Path) -> None:
    run = RunFolder(lab.train(ALL_REDUCE, out=tmp_path / "run"))
    as_of_a_release(run)
    with pytest.raises(UserError, match=r"other options \(--warm-up\)"):
        lab.train(replace(ALL_REDUCE, warm_up=1.0), out=run.path)


@pytest.mark.slow
def test_a_finished_run_stays_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    out = lab.train(GOSSIP, out=tmp_path / "run")
    before = (out / "run.json").read_bytes()
    monkeypatch.setitem(REVISIONS, 1000, FIX)
    lab.train(GOSSIP, out=out)
    assert "has finished, but manyhands now mixes better" in capsys.readouterr().err
    assert (out / "run.json").read_bytes() == before


@pytest.mark.slow
def test_a_study_repeats_only_the_runs_that_a_revision_concerns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    study(tmp_path, ALL_REDUCE, GOSSIP)
    for file in tmp_path.glob("*/run.json"):
        as_of_a_release(RunFolder(file.parent))
    stored = {file: file.read_bytes() for file in tmp_path.glob("*/*.json*")}
    assert study(tmp_path, ALL_REDUCE, GOSSIP)[0] == []
    monkeypatch.setitem(REVISIONS, 1000, FIX)
    trained, told = study(tmp_path, ALL_REDUCE, GOSSIP)
    assert trained == ["gossip"]
    assert "gossip: again, because manyhands now mixes better" in told
    assert {file: file.read_bytes() for file in stored} == stored
    assert study(tmp_path, ALL_REDUCE, GOSSIP)[0] == []


@pytest.mark.slow
def test_seeds_share_a_row_of_a_report_unless_a_revision_lies_between_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = [lab.train(replace(GOSSIP, seed=seed), out=tmp_path / str(seed)) for seed in (0, 1)]
    as_of_a_release(RunFolder(runs[0]))
    monkeypatch.setitem(REVISIONS, 1000, FIX)
    runs.append(lab.train(replace(GOSSIP, seed=2), out=tmp_path / "2"))
    assert [len(series.runs) for series in collect_series([read_run(run) for run in runs])] == [2, 1]


@pytest.mark.parametrize(
    ("content", "concerned"),
    [("2\n1\n2\n1\n", False), ("b\r\na \r\nb\r\na", False), ("\ufeff2\n1\n2\n1", True), ("0,b\n1,a\n2,b\n3,a", True)],
)
def test_the_reading_of_groups_concerns_only_files_that_were_misread(
    content: str, concerned: bool, tmp_path: Path
) -> None:
    (tmp_path / "groups.txt").write_bytes(content.encode())
    specification = replace(ALL_REDUCE, partition=Groups(str(tmp_path / "groups.txt")))
    assert REVISIONS[5].concerns(specification, None, None) == concerned  # type: ignore[arg-type]


def test_a_run_of_a_later_version() -> None:
    assert revised({"source": {"revisions": [1000]}}, []) == "a later version of manyhands began it"


def scores(x: Tensor) -> Tensor:
    return x @ x.mT


class Dense(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 4)

    def forward(self, x: Tensor) -> Any:
        return self.linear(x)


class Attending(Dense):
    def forward(self, x: Tensor) -> Any:
        return scores(self.linear(x))


def test_the_count_of_operations_concerns_simulations_of_models_with_other_products() -> None:
    def concerned(model: nn.Module, specification: Specification = ALL_REDUCE) -> bool:
        return REVISIONS[2].concerns(specification, None, model)  # type: ignore[arg-type]

    right = [Dense(), adapt(Dense(), 2, 1.0), *(build(name, (1, 28, 28), 10) for name in ("cnn", "lenet5", "mlp"))]
    wrong = [Attending(), nn.GRU(2, 2), nn.ConvTranspose1d(2, 2, 2), build("gpt", (8,), 10, layers=1, width=8)]
    assert not any(map(concerned, right))
    assert all(map(concerned, wrong))
    assert not concerned(wrong[0], replace(ALL_REDUCE, cluster=Processes()))
