"""The pooled reference of a federated study, and studies whose folders are joined."""

import json
import shutil

import pytest
import torch

from manyhands import Specification, Study, Task, compare, load_model
from manyhands.plugins.tabular.rare_classes import auc
from manyhands.studies.pooled import with_pooled_length
from manyhands.studies.study import StudyTasks
from manyhands.tasks.metrics import Metric

SINGLE = Specification(strategy="single", batch_size=5)


def make_task():
    inputs = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    samples = (inputs, inputs.sum(1).gt(0).long())
    return Task(model=lambda: torch.nn.Linear(4, 2), train=samples, test=samples)


def federated(strategy="fedavg", **options):
    return Specification(**{"strategy": strategy, "workers": 3, "rounds": 12, "batch_size": 5} | options)


@pytest.mark.parametrize(
    ("runs", "epochs"),
    [
        ([SINGLE, federated()], 12),
        ([SINGLE, federated("fedavg:fraction=0.1")], 4),  # one of three clients
        ([SINGLE, federated("fedavg:local_epochs=2"), federated()], 24),
        ([SINGLE, federated("fedavg:local_steps=2")], 6),  # 10 of a client's 20 samples
        ([SINGLE, federated(), Specification(strategy="gossip", workers=3)], None),
        ([Specification(strategy="single", epochs=2), federated()], 2),
        ([SINGLE], None),
    ],
)
def test_the_reference_makes_as_many_passes_as_the_clients(runs, epochs, tmp_path):
    tasks = StudyTasks(make_task())
    reference, *others = with_pooled_length(runs, lambda run: tasks.prepare(run, tmp_path))
    assert reference.epochs == epochs
    assert others == runs[1:]


@pytest.mark.slow
def test_a_study_with_a_short_reference_keeps_its_federated_runs(tmp_path):
    options = {"out": tmp_path, "task": make_task(), "jobs": 1, "quiet": True}
    _, before = compare([Specification(strategy="single", batch_size=5, epochs=10), federated()], **options).runs
    reference, after = compare([SINGLE, federated()], **options).runs
    assert (after.folder, after.record) == (before.folder, before.record)
    assert reference.history[-1]["samples"] == after.history[-1]["samples"] == 12 * 60


@pytest.mark.slow
def test_runs_of_another_machine_are_found_but_not_those_that_were_left_out(tmp_path):
    def train(folder, strategy, seed, rounds):
        runs = [federated(strategy, rounds=rounds, seed=seed)]
        return compare(runs, out=tmp_path / folder, task=make_task(), jobs=1, quiet=True)

    def found():
        runs = Study.read(tmp_path / "here").runs
        return sorted((run.strategy, run.seed, run.specification["rounds"]) for run in runs)

    train("here", "fedavg", 0, rounds=1)
    train("here", "fedavg", 0, rounds=2)
    train("there", "fedavg", 1, rounds=2)
    shutil.copytree(tmp_path / "there", tmp_path / "here", dirs_exist_ok=True)
    assert found() == [("fedavg", 0, 2), ("fedavg", 1, 2)]

    (other,) = train("third", "scaffold", 0, rounds=2).runs
    shutil.copytree(other.folder, tmp_path / "here" / other.folder.name)
    assert found() == [("fedavg", 0, 2), ("fedavg", 1, 2), ("scaffold", 0, 2)]

    train("here", "fedavg", 0, rounds=1)
    assert found() == [("fedavg", 0, 1)]


@pytest.mark.slow
def test_a_study_of_an_earlier_release_warns_of_the_runs_that_it_skips(tmp_path, capsys):
    def train(folder, seed):
        return compare([federated(rounds=1, seed=seed)], out=tmp_path / folder, task=make_task(), jobs=1, quiet=True)

    file = train("here", 0).folder / "study.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"marks_left_out": False}))
    (other,) = train("there", 1).runs
    shutil.copytree(other.folder, tmp_path / "here" / other.folder.name)
    capsys.readouterr()
    assert len(Study.read(tmp_path / "here").runs) == 1
    assert "skips 1 run" in " ".join(capsys.readouterr().err.split())

    train("here", 0)
    (tmp_path / "here" / f"{other.folder.name}.left-out").unlink()
    capsys.readouterr()
    assert len(Study.read(tmp_path / "here").runs) == 2
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_gains_are_in_the_metric_of_the_task(tmp_path):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(3, 40, 4, generator=generator)
    targets = (inputs.sum(2) + torch.randn(3, 40, generator=generator)).gt(0).long()
    targets[2] = 0
    hospitals = dict(zip(["alder", "birch", "cedar"], zip(inputs, targets, strict=True), strict=True))
    metric = Metric(name="AUC", of=auc, whole=True)
    task = Task(model=lambda: torch.nn.Linear(4, 2), train=hospitals, test=hospitals, metrics=[metric])
    runs = [federated(strategy, rounds=2, partition="groups") for strategy in ("fedavg", "alone")]
    study = compare(runs, out=tmp_path, task=task, jobs=1, quiet=True)

    def by_hand(run, name, **client):
        own_inputs, own_targets = hospitals[name]
        scores = load_model(run.folder, task=task, **client).module(own_inputs).softmax(1)[:, 1]
        return float((scores[own_targets == 1, None] > scores[own_targets == 0]).float().mean())

    joined, alone = study.runs
    (part,) = study.contents.joinings
    _, rows = part.table.plain
    assert {row[0]: row[4:7] for row in rows} == {
        name: ["AUC", pytest.approx(by_hand(alone, name, client=name)), pytest.approx(by_hand(joined, name))]
        for name in ("alder", "birch")
    }
    assert "The test samples give no AUC at cedar." in study.summary
