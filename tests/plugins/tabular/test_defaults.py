"""A small table trains well without options, and stated options stay."""

import shutil

import numpy as np
import pandas as pd
import pytest

from manyhands import Specification, lab, load_task
from manyhands.plugins.tabular.before_schemas import earlier_task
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


@pytest.fixture
def prices(tmp_path):
    """Four correlated columns have a few huge values."""
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.lognormal(0, 2, (2500, 1)) * random.uniform(0.9, 1.1, (2500, 4)), columns=[*"abcd"])
    table["age"] = random.normal(size=2500)
    table.assign(label=100 + 30 * table.age + random.normal(0, 10, 2500)).to_csv(tmp_path / "prices.csv", index=False)
    return f"{tmp_path}/prices.csv/logistic"


@pytest.mark.parametrize("options", [{"strategy": "single"}, {"strategy": "fedavg", "workers": 3}])
def test_a_regression_is_as_good_as_ridge(options, prices, tmp_path):
    from sklearn.linear_model import Ridge

    task = load_task(prices)
    predicted = Ridge().fit(task.train.inputs, task.train.targets).predict(task.test.inputs)
    ridge = np.sqrt(np.mean((predicted.ravel() - task.test.targets.numpy().ravel()) ** 2))
    run = lab.train(Specification(task=prices, evaluate_every=100, **options), task=task, out=tmp_path / "run")
    assert RunFolder(run).read_last_row()["test_RMSE"] < 1.1 * ridge


@pytest.mark.parametrize(
    ("table", "options", "expected"),
    [
        ("iris", {}, "200 sgd:clip_norm=1.0,momentum=0.9 constant"),
        ("iris", {"epochs": 3}, "3 sgd:clip_norm=1.0 constant"),
        ("iris", {"lr": 0.05}, "10 sgd constant"),
        ("prices", {}, "56 sgd:clip_norm=1.0,momentum=0.9 linear"),
        ("prices", {"schedule": "constant"}, "45 sgd:clip_norm=1.0,momentum=0.9 constant"),
        ("prices", {"strategy": "parameter-server:servers=2", "epochs": 10}, "10 sgd constant"),
    ],
)
def test_they_replace_nothing_that_is_stated(table, options, expected, request):
    used = lab.prepare(Specification(task=request.getfixturevalue(table), **options)).specification
    assert f"{used.total} {used.optimizer} {used.schedule}" == expected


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
