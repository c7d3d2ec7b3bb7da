"""A stored run whose code is not that of today: it stops, goes on with --unchanged, and has its own row in reports."""

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.cli.main import main
from manyhands.report.results.series import collect_series
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow

RUN = mh.Specification(strategy="single", epochs=2, batch_size=8)
X = torch.arange(128.0).view(32, 4).sin()
DATA = X, (X[:, 0] > 0).long()
SETTINGS = {"scale": 1.0}


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, inputs):
        return SETTINGS["scale"] * super().forward(inputs)


def task(**parts):
    return mh.Task(**{"model": Net, "train": DATA, "test": DATA} | parts)


def stopped(out, task, run=RUN):
    def stop(row):
        if row["completed"] == 1:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        mh.train(run, task=task, out=out, observer=stop)
    return RunFolder(Path(out))


def falsify(run):
    stored = run.read_run()["source"]
    stored["code"]["roles"]["the model"]["digest"] = "of other code"
    run.update_run(source=stored)


def test_a_run_goes_on_after_a_false_alarm_as_the_message_says(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("alarmed.py").write_text(f"from {__name__} import task")
    named = mh.Specification(task="alarmed.py:task", strategy="single", epochs=2, batch_size=8)
    whole = mh.train(named, out="whole")
    falsify(run := stopped("run", None, named))
    assert main(["train", "--resume", "run", "--trust"]) == 2
    said = capsys.readouterr().err.splitlines()[-1]
    assert "cannot continue, because the model changed" in said
    assert main(said.rpartition("run manyhands ")[2].split()) == 0
    assert (run.path / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    assert "resumed with --unchanged, although the model changed" in run.read_run()["warnings"][-1]
    assert mh.train(named, out="run") == run.path
    del sys.modules["alarmed"]


def test_unchanged_does_not_overrule_other_data(tmp_path):
    run = stopped(tmp_path, task())
    with pytest.raises(mh.UserError, match=r"the data changed: start again with another --out$"):
        mh.resume(run.path, task=task(train=(2 * X, DATA[1])), unchanged=True)


def test_a_study_keeps_the_run_that_it_does_not_recognise(tmp_path):
    (old,) = mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs
    falsify(RunFolder(old.folder))
    files = {file: file.read_bytes() for file in old.folder.rglob("*") if file.is_file()}
    (new,) = mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs
    assert new.folder != old.folder
    assert files == {file: file.read_bytes() for file in files}
    assert mh.compare([RUN], task=task(), out=tmp_path, jobs=1).runs[0].folder == new.folder


def test_a_study_does_not_take_the_run_that_another_task_has_begun_meanwhile(tmp_path, monkeypatch):
    run = mh.lab.Trainer.run

    def let_another_command_train(*arguments, **options):
        path = run(*arguments, **options)
        second = tmp_path / json.loads((tmp_path / "study.json").read_text())["runs"][1]
        shutil.copytree(path, second)
        falsify(RunFolder(second))
        return path

    monkeypatch.setattr(mh.lab.Trainer, "run", let_another_command_train)
    monkeypatch.setattr("manyhands.studies.study._train_all", first_only)
    with pytest.raises(mh.UserError, match=r"another command has begun .* but the model changed"):
        mh.compare([RUN], seeds=[0, 1], task=task(), out=tmp_path, jobs=1)


def first_only(runs, jobs, display, when_idle):
    with runs[0].shown(display) as observer:
        runs[0].train(observer)


# ---- reports


def test_a_report_keeps_runs_apart_that_differ_only_in_what_their_code_reads(tmp_path, monkeypatch):
    for scale in (1.0, 2.0):
        monkeypatch.setitem(SETTINGS, "scale", scale)
        mh.compare([RUN], seeds=[0, 1], task=task(), out=tmp_path / str(scale), jobs=1)
    series = collect_series([mh.RunView.read(file.parent) for file in sorted(tmp_path.rglob("run.json"))])
    assert [[run.folder.parent.name for run in one.runs] for one in series] == [["1.0", "1.0"], ["2.0", "2.0"]]


def test_a_report_joins_the_seeds_of_code_that_changes_what_it_holds(tmp_path):
    noise = np.random.default_rng(0)
    noisy = task(augmentation=lambda inputs: inputs + noise.normal())
    runs = [mh.train(replace(RUN, seed=seed), task=noisy, out=tmp_path / str(seed), quiet=True) for seed in range(3)]
    assert [len(one.runs) for one in collect_series(list(map(mh.RunView.read, runs)))] == [3]


def test_an_edit_stops_a_run_before_it_trains_and_undoing_it_lets_the_run_go_on(tmp_path, monkeypatch):
    run = stopped(tmp_path, task())
    files = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    with monkeypatch.context() as edit:
        edit.setitem(SETTINGS, "scale", 1.001)
        for go_on in (lambda: mh.resume(tmp_path, task=task()), lambda: mh.train(RUN, task=task(), out=tmp_path)):
            with pytest.raises(mh.UserError, match=r"because SETTINGS\['scale'\] changed: .*unchanged=True"):
                go_on()
    assert files == {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    mh.resume(tmp_path, task=task(name="paper"))
    assert run.is_finished()
