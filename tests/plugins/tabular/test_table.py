"""Tables of numbers as tasks, checked with scikit-learn and its clinical data."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from manyhands import Specification, load_task, train
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Single
from manyhands.utils.errors import UserError


def write(file: Path, columns: dict[str, Any]) -> Path:
    lines = [columns, *zip(*columns.values(), strict=True)]
    file.write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    return file


@pytest.mark.slow
@pytest.mark.both_sides
def test_hospitals_learn_a_diagnosis_and_the_saved_model_takes_plain_rows(tmp_path: Path) -> None:
    from sklearn.datasets import load_breast_cancer

    data = load_breast_cancer()
    columns = {"diagnosis": data.target_names[data.target], "hospital": np.resize(["north", "south", "east"], 569)}
    file = write(tmp_path / "patients.csv", dict(zip(data.feature_names, data.data.T, strict=True)) | columns)
    name, run = f"{file}/logistic:targets=diagnosis,groups=hospital", tmp_path / "run"
    words = ["--strategy", "fedavg", "--workers", "3", "--partition", "groups", "--rounds", "5", "--out", str(run)]
    assert main(["train", "--task", name, *words]) == 0
    assert main(["evaluate", str(run)]) == 0
    task = load_task(name)
    assert (task.classes, len(task.train), len(task.test)) == (("benign", "malignant"), 513, 56)
    model = task.model()
    model.load_state_dict(load_file(run / "model.safetensors"))
    found = np.array(task.classes)[model(torch.tensor(data.data).float()).argmax(1)]
    assert (found == columns["diagnosis"]).mean() > 0.95
    assert RunFolder(run).read_run()["model"] == {"parameters": 62, "buffers": 0}


@pytest.mark.slow
def test_regression_reaches_least_squares_in_the_units_of_the_file(tmp_path: Path) -> None:
    from sklearn.datasets import load_diabetes
    from sklearn.linear_model import LinearRegression

    x, y = load_diabetes(return_X_y=True, scaled=False)
    x = x[:, :4]
    for part, rows in (("train", slice(350)), ("test", slice(350, None))):
        write(tmp_path / f"{part}.csv", dict(zip("abcd", x[rows].T, strict=True)) | {"target": y[rows]})
    name = f"hf:{tmp_path}/logistic:regression=true"
    options = {"strategy": Single(), "batch_size": 350, "lr": 0.3, "epochs": 40, "evaluate_every": 40}
    run = train(Specification(task=name, **options), out=tmp_path / "run")
    errors = LinearRegression().fit(x[:350], y[:350]).predict(x[350:]) - y[350:]
    assert RunFolder(run).read_last_row()["test_RMSE"] == pytest.approx(np.sqrt(np.mean(errors**2)), rel=1e-4)


@pytest.mark.both_sides
def test_only_training_rows_scale_and_fill_in(tmp_path: Path) -> None:
    file = write(tmp_path / "a.csv", {"x": [1, "NA", 3, 8], "same": [0.1] * 4, "note": "abcd", "label": [0, 1, 0, 1]})
    test = write(tmp_path / "b.csv", {"label": [1, 1], "same": [5, 5], "x": [1000, ""]})
    task = load_task(f"{file}/mlp:test={test},missing=mean,skip=note")
    assert task.train.inputs[:, 0].tolist() == [1, 4, 3, 8]
    assert sorted(task.test.inputs[:, 0].tolist()) == [4, 1000]
    state = task.model().state_dict()
    assert state["inputs.mean"].tolist() == pytest.approx([4, 0.1])
    assert state["inputs.std"].tolist() == pytest.approx([np.std([1, 4, 3, 8]), 1])


@pytest.mark.both_sides
def test_the_rows_for_the_test_do_not_scale_either(tmp_path: Path) -> None:
    file = write(tmp_path / "a.csv", {"x": np.arange(30) ** 2, "target": np.arange(30) / 4})
    task = load_task(f"{file}/mlp")
    state = task.model().state_dict()
    assert float(state["inputs.mean"]) == pytest.approx(float(task.train.inputs.mean()))
    assert float(state["targets.mean"]) == pytest.approx(float(task.train.targets.mean()))
    assert sorted(task.train.inputs[:, 0].tolist() + task.test.inputs[:, 0].tolist()) == list(np.arange(30) ** 2)


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ("mlp:numbers=site", "line 2: 'a' in 'site' is not a number .* skip=site"),
        ("mlp:groups=gap", "line 13: 'gap' is missing: fill it in"),
        ("mlp:numbers=x,categories=x", "'x' has amounts, and also"),
        ("mlp:inputs=x+label", "'label' is the target"),
        ("mlp:targets=y", "has no column 'y': choose one with targets=COLUMN, from x, gap, site, label"),
        ("mlp:inputs=x,test=nowhere.csv", "nowhere.csv is missing"),
        ("mlp:regression=yes", "regression must be true or false"),
        ("mlp:target=x", "has no option 'target'"),
        ("cnn", "use logistic or mlp"),
    ],
)
@pytest.mark.both_sides
def test_what_does_not_fit_is_named(rest: str, words: str, tmp_path: Path) -> None:
    columns = {"x": [3, 4, 6] * 4, "gap": [*range(11), ""], "site": "ab" * 6, "label": [0, 1] * 6}
    with pytest.raises(UserError, match=words):
        load_task(f"{write(tmp_path / 'a.csv', columns)}/{rest}")


@pytest.mark.parametrize("cells", [[-3, 1, 2], [0, 0, 0], [-6, -2, -1]])
def test_a_missing_cell_gets_the_mean_also_if_that_is_zero_or_negative(cells: list[int], tmp_path: Path) -> None:
    file = write(tmp_path / "a.csv", {"x": [*cells, "NA"], "y": [0.5, 1.5, 4, 2], "label": [0, 1, 0, 1]})
    test = write(tmp_path / "b.csv", {"x": ["NA"], "y": [1], "label": [1]})
    task = load_task(f"{file}/mlp:test={test}")
    assert task.train.inputs[:, 0].tolist() == [*cells, sum(cells) / 3]
    assert task.test.inputs[:, 0].tolist() == [sum(cells) / 3]
