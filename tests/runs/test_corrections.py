"""What becomes of stored runs and studies when a fix has changed results."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from briefed import without_summary
from earlier import as_of_release
from manyhands import Specification, Task, lab
from manyhands.report.folders import read_run
from manyhands.report.results.series import collect_series
from manyhands.runs import corrections
from manyhands.runs.corrections import CORRECTIONS, Correction, corrections_in_words, with_corrections
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Gossip
from manyhands.studies.grid import StudyPlan
from manyhands.studies.study import StudyTasks, run_study
from manyhands.trainer.results import run_record
from manyhands.utils.errors import UserError

ALL_REDUCE = Specification(task="mnist-mini/logistic", samples=128, test_samples=20, workers=2, epochs=2)
GOSSIP = replace(ALL_REDUCE, strategy=Gossip())
FIX = Correction("now mixes better", lambda run: run["specification"]["strategy"]["name"] == "gossip")
SAMPLES = torch.linspace(-1, 1, 128).view(32, 4), torch.arange(32) % 2


@pytest.fixture
def upgrade(monkeypatch):
    """Returns a function that makes this version of manyhands one with the `FIX`."""

    def add_fix():
        for module in (corrections, run_record):
            monkeypatch.setattr(module, "CORRECTIONS", (*CORRECTIONS, FIX))

    return add_fix


def stopped(specification: Specification, out: Path) -> RunFolder:
    def stop(row: Any) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, out=out, observer=stop)
    assert RunFolder(out).checkpoints()
    return RunFolder(out)


def study(
    out: Path, *specifications: Specification, task: Task | None = None, unchanged: bool = False
) -> tuple[list[str], list[str]]:
    """The runs that were trained, and what was told."""
    trained: list[str] = []
    told: list[str] = []

    class Shown:
        @contextmanager
        def run(self, label: str, specification: Specification) -> Iterator[None]:
            trained.append(specification.strategy.name)
            yield None

    plan = StudyPlan(name="study", specifications=specifications)
    run_study(
        plan,
        out,
        tasks=StudyTasks(task),
        watching=lambda count: nullcontext(Shown()),
        tell=told.append,
        unchanged=unchanged,
    )
    return trained, told


@pytest.mark.slow
@pytest.mark.parametrize("way", ["train", "resume"])
@pytest.mark.parametrize("concerned", [False, True])
def test_a_stopped_run_goes_on(way, concerned, upgrade, tmp_path, capsys):
    specification = replace(GOSSIP if concerned else ALL_REDUCE, epochs=3)
    whole, run = lab.train(specification, out=tmp_path / "whole"), stopped(specification, tmp_path / "run")
    upgrade()
    if way == "train":
        lab.train(specification, out=run.path)
    else:
        lab.resume(run.path)
    assert run.read_run()["resumed"]
    assert (run.path / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    for lines in (without_summary(capsys.readouterr().err).splitlines(), run.read_run()["warnings"]):
        assert ["because manyhands now mixes better" in line for line in lines] == [True] * concerned
    assert run.read_run().get("corrections") == [FIX.change] * concerned, "it never counts as a new run"


@pytest.mark.slow
def test_an_option_that_a_release_lacked_had_its_default(tmp_path):
    run = lab.train(ALL_REDUCE, out=tmp_path / "run")
    as_of_release(run, "0.1.0", lambda record: record["specification"].pop("warm_up"))
    with pytest.raises(UserError, match=r"other options \(--warm-up\)"):
        lab.train(replace(ALL_REDUCE, warm_up=1.0), out=run)


@pytest.mark.slow
def test_a_finished_run_stays_with_a_warning(upgrade, tmp_path, capsys):
    out = lab.train(GOSSIP, out=tmp_path / "run")
    before = (out / "run.json").read_bytes()
    upgrade()
    lab.train(GOSSIP, out=out)
    assert "has finished, but manyhands now mixes better" in capsys.readouterr().err
    assert (out / "run.json").read_bytes() == before


@pytest.mark.slow
def test_a_study_repeats_only_the_runs_that_a_correction_may_concern(upgrade, tmp_path):
    study(tmp_path, ALL_REDUCE, GOSSIP)
    for file in tmp_path.glob("*/run.json"):
        as_of_release(file.parent, "0.1.0")
    stored = {file: file.read_bytes() for file in tmp_path.glob("*/*.json*")}
    assert study(tmp_path, ALL_REDUCE, GOSSIP)[0] == []
    upgrade()
    trained, told = study(tmp_path, ALL_REDUCE, GOSSIP, unchanged=True)
    assert trained == ["gossip"]
    assert "gossip: again, because manyhands now mixes better" in told
    assert {file: file.read_bytes() for file in stored} == stored
    assert study(tmp_path, ALL_REDUCE, GOSSIP)[0] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "reduction", "is_kept"), [("0.6.0", "mean", True), ("0.6.0", "sum", False), ("0.5.0", "mean", False)]
)
def test_unchanged_overrules_no_correction(version, reduction, is_kept, tmp_path):
    task = Task(model=nn.Linear(4, 2), train=SAMPLES, test=SAMPLES, loss=nn.CrossEntropyLoss(reduction=reduction))
    specification = Specification(strategy="all-reduce", workers=2, epochs=1, batch_size=8, lr=0.01)
    study(tmp_path, specification, task=task)
    as_of_release(next(tmp_path.glob("*/run.json")).parent, version)
    assert study(tmp_path, specification, task=task, unchanged=True)[0] == ([] if is_kept else ["all-reduce"])


@pytest.mark.slow
def test_seeds_share_a_row_of_a_report_unless_a_correction_lies_between_them(upgrade, tmp_path):
    runs = [lab.train(replace(GOSSIP, seed=seed), out=tmp_path / str(seed)) for seed in (0, 1)]
    as_of_release(runs[0], "0.1.0")
    upgrade()
    runs.append(lab.train(replace(GOSSIP, seed=2), out=tmp_path / "2"))
    assert [len(series.runs) for series in collect_series([read_run(run) for run in runs])] == [2, 1]


@pytest.mark.slow
def test_a_model_that_scores_differently_after_a_correction_says_so(upgrade, tmp_path, capsys):
    run = RunFolder(lab.train(GOSSIP, out=tmp_path))
    upgrade()
    lab.evaluate(run.path)
    assert "has reported" not in capsys.readouterr().err
    last = run.read_last_row()
    run.append_row("history.jsonl", last | {"test_loss": 7.0})
    lab.evaluate(run.path)
    assert "has reported a loss of 7, but manyhands now mixes better" in capsys.readouterr().err


@pytest.mark.slow
def test_a_stopped_private_run_goes_on_with_secret_noise(tmp_path):
    def stop(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    task = Task(model=nn.Linear(4, 2), train=SAMPLES, test=SAMPLES)
    specification = Specification(strategy="fedavg:privacy=dp:noise=1,clip=1", workers=4, rounds=3, batch_size=4)
    models = []
    for out in (tmp_path / "one", tmp_path / "other"):
        with pytest.raises(KeyboardInterrupt):  # as with the seeded noise of that release
            lab.train(specification, task=replace(task, public=True), out=out, observer=stop)
        as_of_release(out, "0.6.0")
        facts = RunFolder(out).read_run()["facts"]
        run = RunFolder(lab.resume(out, task=task))
        assert run.read_run()["facts"]["epsilon"] == facts["epsilon"]
        models.append(run.read_model()["weight"])
    assert not models[0].equal(models[1])


@pytest.mark.slow
def test_a_run_whose_data_an_earlier_release_may_have_read_differently_goes_on_if_you_say_so(tmp_path):
    task = Task(model=nn.Linear(4, 2), train=SAMPLES, test=SAMPLES)
    run = lab.train(Specification(workers=2, epochs=1, batch_size=8), task=task, out=tmp_path)
    as_of_release(run, "0.5.0", lambda record: record["source"].update(data="in another form"))
    with pytest.raises(UserError, match=r"read them in another way.*unchanged=True"):
        lab.resume(run, task=task)
    with pytest.raises(UserError, match="the data changed:"):
        lab.resume(run, task=task.first(24), unchanged=True)
    for unchanged in (True, False):
        assert lab.resume(run, task=task, unchanged=unchanged) == run


def record_with(strategy=(), source=(), understood=(), weights=7850, buffers=0, device="cpu", **options):
    """Return the parts of a ``run.json`` that the corrections read."""
    specification = ALL_REDUCE.to_json() | options
    specification["strategy"] |= dict(strategy)
    return {
        "specification": specification,
        "source": {"data": "a digest", "own": [], "files": {}, "names": {}, **dict(source)},
        "model": {"parameters": weights, "buffers": buffers},
        "device": {"chosen": device},
        "understood": dict(understood),
        "nodes": [{}] * specification["workers"],
    }


@pytest.mark.parametrize(
    ("words", "concerned", "spared"),
    [
        ("up to version 0.6.0", {"source": {"data": None}}, {}),
        ("up to version 0.6.0", {"source": {"files": {"mine.py": "a digest"}}}, {"task": "cifar10/resnet18:width=8"}),
        ("up to version 0.6.0", {"task": "a.csv/logistic"}, {"strategy": {"name": "fedavg"}}),
        ("up to version 0.6.0", {"strategy": {"compression": "int8"}}, {"partition": "dirichlet:1"}),
        ("hides simulated", {"weights": 10**6}, {"weights": 10**7}),
        (
            "hides simulated",
            {"weights": 10**7, "source": {"names": {"task": "mine"}}},
            {"weights": 10**6, "workers": 1},
        ),
        ("summed loss", {"understood": {"reduction": "sum"}}, {"understood": {"reduction": "sum"}, "workers": 1}),
        ("ε may be too small", {"strategy": {"privacy": "dp:noise=1"}}, {}),
        ("secret", {"strategy": {"privacy": "dp-sgd:3"}}, {"strategy": {"privacy": "none"}}),
        ("Gymnasium", {"understood": {"environment": {"name": "Mine-v0"}}}, {"understood": {"environment": None}}),
        ("Mac's GPU", {"device": "mps", "buffers": 8}, {"device": "mps"}),
        ("its own copy", {"source": {"names": {"strategy": "Mine"}}}, {"source": {"names": {"task": "mine"}}}),
    ],
)
def test_a_correction_spares_the_runs_that_were_surely_right(words, concerned, spared):
    runs = [with_corrections(record_with(**fields) | {"known_corrections": 0}) for fields in (concerned, spared)]
    assert [words in corrections_in_words(run) for run in runs] == [True, False]


def test_a_record_that_does_not_tell_is_concerned():
    assert "up to version 0.6.0" in corrections_in_words(with_corrections({"known_corrections": 0}))


def test_a_run_of_a_later_version_is_not_one_of_today():
    assert "is older than" in corrections_in_words(with_corrections({"known_corrections": len(CORRECTIONS) + 1}))
