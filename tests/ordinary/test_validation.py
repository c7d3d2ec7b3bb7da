"""Validation data decide when a run stops and what it saves; the test set never does."""

import pytest
import torch.nn.functional as F

from manyhands import RunView, Task, lab, train
from manyhands.cli.main import main
from manyhands.runs import reading
from manyhands.runs.targets import seconds_to_target
from manyhands.utils.errors import UserError
from manyhands.utils.measures import LOSS
from own_loop import DATA, WAYS, X, Y, assert_same, mlp, specify, stop_after, trained

pytestmark = pytest.mark.slow

MISLEADING = Task(model=mlp, validation=(X[48:], 2 - Y[48:]), metrics=(LOSS,), **DATA)
"""the validation gets worse, and the test better"""


@pytest.mark.parametrize("way", [*WAYS, "parameter-server"])
def test_patience_and_the_best_weights(way, tmp_path):
    specification = specify(way, epochs=20, lr=0.5, patience=3, keep="best")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=MISLEADING, out=tmp_path / "run", observer=stop_after(3))
    found = trained(specification, MISLEADING, tmp_path / "run")
    run = RunView.read(tmp_path / "run")
    best = min(run.history[1:], key=lambda row: row["validation_loss"])
    assert run.history[-1]["completed"] == best["completed"] + 3 == run.record["kept"] + 3
    assert run.history[-1]["test_loss"] < best["test_loss"]
    assert_same(found, trained(specify(way, epochs=best["completed"], lr=0.5), MISLEADING, tmp_path / "short"), 0)
    (saved := mlp()).load_state_dict(found)
    loss = F.cross_entropy(saved(X[48:]), Y[48:]).item()
    assert [run.evaluation["loss"], reading.final(run, "test_loss")] == pytest.approx([loss, loss])
    assert run.evaluation["validation"]["loss"] == pytest.approx(F.cross_entropy(saved(X[48:]), 2 - Y[48:]).item())


def test_until_looks_at_the_validation(tmp_path):
    run = RunView.read(train(specify(epochs=8, lr=0.5, until=0.8), task=MISLEADING, out=tmp_path / "run"))
    assert run.history[-2]["test_loss"] < 0.8
    assert (run.history[-1]["completed"], run.record["reached"], seconds_to_target(run, 0.8)) == (
        8,
        False,
        None,
    )


def test_a_share_is_split_off_and_is_the_same_for_every_seed():
    tasks = [lab.prepare(specify(validation=0.25, seed=seed), Task(model=mlp, **DATA)).task for seed in (0, 1)]
    held, kept = ({*part.inputs[:, 0].tolist()} for part in (tasks[0].validation, tasks[0].train))
    assert (len(held), len(kept), held | kept) == (12, 36, {*X[:48, 0].tolist()})
    assert tasks[0].validation.digest == tasks[1].validation.digest


def test_clients_with_their_own_weights_are_validated_with_them(tmp_path):
    task = Task(
        model=mlp, train={"a": (X[:24], Y[:24]), "b": (X[24:48], 2 - Y[24:48])}, test={"a": (X, Y), "b": (X, 2 - Y)}
    )
    both = Task(model=mlp, train=task.train, test=task.test, groups=task.groups, test_groups=task.test_groups,
                clients=task.clients, validation={"a": (X, Y), "b": (X, 2 - Y)})  # fmt: skip
    row = RunView.read(train(specify("fedper", lr=0.5), task=both, out=tmp_path / "run")).history[-1]
    assert row["validation_accuracy"] == row["test_accuracy"] > 0.5


@pytest.mark.parametrize(
    ("options", "task", "message"),
    [
        ({"patience": 2}, Task(model=mlp, **DATA), "--patience needs validation data"),
        ({"keep": "best"}, Task(model=mlp, **DATA), "--keep best needs validation data"),
        ({"validation": 0.001}, Task(model=mlp, **DATA), "cannot be split off the 48 training samples"),
        ({"validation": 0.1}, MISLEADING, "has validation data already"),
    ],
)
def test_what_cannot_work_is_refused(options, task, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(**options), task)


def test_the_command_reports_the_weights_that_it_saves(tmp_path, capsys):
    options = "--task mnist-mini/logistic --samples 300 --workers 2 --lr 2 --validation 0.2 --patience 2 --keep best"
    assert main(["train", *options.split(), "--epochs", "30", "--out", str(tmp_path / "run")]) == 0
    tested, validated, _ = capsys.readouterr().out.splitlines()
    run = RunView.read(tmp_path / "run")
    assert f"{100 * lab.evaluate(tmp_path / 'run').accuracy:.2f}" in tested
    assert f"after {run.record['kept']} epoch" in tested
    assert f"the best in {run.record['kept'] + 2} epochs" in validated
