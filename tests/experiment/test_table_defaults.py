"""A small table trains well without options, and stated options stay."""

import pytest

from manyhands import Specification, lab
from manyhands.runs.folder import RunFolder


@pytest.fixture
def iris(tmp_path):
    from sklearn.datasets import load_iris

    load_iris(as_frame=True).frame.to_csv(file := tmp_path / "iris.csv")
    return f"{file}/logistic:test={file}"


@pytest.mark.slow
def test_the_defaults_fit_the_irises(iris, tmp_path):
    run = lab.train(Specification(task=iris, evaluate_every=100), out=tmp_path / "run")
    assert RunFolder(run).read_last_row()["test_accuracy"] > 0.95


@pytest.mark.parametrize(("options", "expected"), [({}, (200, 0.9)), ({"epochs": 3}, (3, 0)), ({"lr": 0.05}, (10, 0))])
def test_they_apply_only_if_nothing_is_stated(options, expected, iris):
    used = lab.prepare(Specification(task=iris, **options)).specification
    assert (used.total, used.optimizer.momentum) == expected
