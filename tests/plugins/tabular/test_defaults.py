"""A small table trains well without options, and stated options stay."""

import shutil

import pytest

from manyhands import Specification, lab, load_task
from manyhands._compat.earlier_tables import earlier_task
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow


@pytest.fixture
def iris(tmp_path):
    from sklearn.datasets import load_iris

    load_iris(as_frame=True).frame.to_csv(file := tmp_path / "iris.csv", index=False)
    return f"{file}/logistic:test={file}"


def test_the_defaults_fit_the_irises(iris, tmp_path):
    run = lab.train(Specification(task=iris, evaluate_every=100), out=tmp_path / "run")
    assert RunFolder(run).read_last_row()["test_accuracy"] > 0.95


@pytest.mark.parametrize(("options", "expected"), [({}, (200, 0.9)), ({"epochs": 3}, (3, 0)), ({"lr": 0.05}, (10, 0))])
def test_they_apply_only_if_nothing_is_stated(options, expected, iris):
    used = lab.prepare(Specification(task=iris, **options)).specification
    assert (used.total, used.optimizer.momentum) == expected


@pytest.mark.parametrize("loads", [False, True])
def test_the_call_of_a_release_without_schemas_continues_its_run(loads, iris, tmp_path):
    def stop(row):
        if row["completed"] == 9:
            raise KeyboardInterrupt

    run, specification = RunFolder(tmp_path / "run"), Specification(task=iris, evaluate_every=9)
    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, task=earlier_task(iris), out=run.path, observer=stop)
    run.update_run(understood={key: one for key, one in run.read_run()["understood"].items() if key != "schema"})
    lab.train(specification, task=load_task(iris) if loads else None, out=run.path)
    assert (run.read_run()["resumed"], run.read_last_row()["completed"]) == (True, 10)


def test_a_folder_of_sites_trains_as_real_sites_would(iris, tmp_path, capsys):
    shutil.copy(tmp_path / "iris.csv", tmp_path / "other.csv")
    used = lab.prepare(Specification(task=f"{tmp_path}/logistic")).specification
    assert (used.total, used.optimizer.momentum) == (10, 0)
    assert "try --epochs 200" in capsys.readouterr().err
