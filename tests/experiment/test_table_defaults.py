"""A small table trains well without options, and stated options stay."""

import pytest

from manyhands import Specification, lab
from manyhands.runs.folder import RunFolder


@pytest.fixture
def iris(tmp_path):
    from sklearn.datasets import load_iris

    load_iris(as_frame=True).frame.to_csv(file := tmp_path / "iris.csv", header=False, index=False)
    return f"{file}/logistic:test={file}"


@pytest.mark.slow
def test_the_defaults_fit_the_irises(iris, tmp_path):
    run = lab.train(Specification(task=iris, evaluate_every=100), out=tmp_path / "run")
    assert RunFolder(run).read_last_row()["test_accuracy"] > 0.95


@pytest.mark.parametrize(("options", "expected"), [({}, (200, 0.9)), ({"epochs": 3}, (3, 0)), ({"lr": 0.05}, (10, 0))])
def test_they_apply_only_if_nothing_is_stated(options, expected, iris):
    used = lab.prepare(Specification(task=iris, **options)).specification
    assert (used.total, used.optimizer.momentum) == expected


@pytest.mark.parametrize(
    ("name", "cells", "options", "epochs"),
    [
        ("x", ["1", "2.5"], "", 10),
        ("x", ["True", "false"], "", 10),
        ("zip", ["10115", "80331"], "", 10),
        ("x", ["1", ""], ":missing=mean", 10),
        ("x", ["east", "west"], ":skip=x", 10),
        ("x", ["1", ""], "", 200),
        ("x", ["east", "west"], "", 200),
    ],
)
def test_a_plain_table_of_numbers_only_gets_advice(name, cells, options, epochs, tmp_path, capsys):
    rows = [f"{row / 7},{cells[row % 2]},{row % 3}" for row in range(150)]
    (file := tmp_path / "a.csv").write_text("\n".join([f"dose,{name},label", *rows]))
    used = lab.prepare(Specification(task=f"{file}/logistic{options}")).specification
    assert (used.total, used.optimizer.momentum) == (epochs, 0 if epochs == 10 else 0.9)
    assert ("try --epochs 200" in capsys.readouterr().err) == (epochs == 10)
