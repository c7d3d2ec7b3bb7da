"""Tables and partitions in the JSON that other tools write."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from manyhands import load_task
from manyhands.tasks.partition.features import read_groups
from manyhands.utils.errors import UserError

RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {"dose": RANDOM.normal(size=30).round(3), "ward": ["east", "west"] * 15, "label": ["ill", "well", "well"] * 10}
)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_leaf(file, sizes):
    users = {
        user: {"x": RANDOM.normal(size=(size, 2, 2)).tolist(), "y": [0.0, 1.0] * (size // 2)}
        for user, size in sizes.items()
    }
    Path(file).write_text(json.dumps({"users": [*users], "num_samples": [*sizes.values()], "user_data": users}))
    return np.concatenate([user["x"] for user in users.values()]).reshape(-1, 4)


def test_the_users_of_leaf_are_clients():
    inputs = write_leaf("train.json", {"f7": 12, "a1": 6})
    write_leaf("test.json", {"a1": 2, "f7": 4})
    task = load_task("train.json/logistic:test=test.json")
    np.testing.assert_allclose(task.train.inputs, inputs, rtol=1e-6)
    assert task.train.targets.tolist() == [0, 1] * 9
    assert (task.clients, task.groups.tolist()) == (("a1", "f7"), [1] * 12 + [0] * 6)
    assert sorted(task.test_groups) == [0] * 2 + [1] * 4


@pytest.mark.parametrize(
    "text",
    [
        TABLE.to_json(),
        TABLE.to_json(indent=2),
        json.dumps(TABLE.to_dict("list")),
        TABLE.to_json(orient="records", lines=True),
    ],
    ids=range(4),
)
def test_the_json_of_pandas_gives_the_samples_of_its_csv(text):
    Path("a.json").write_text(text)
    TABLE.to_csv("a.csv", index=False)
    assert load_task("a.json/logistic").train.digest == load_task("a.csv/logistic").train.digest


def test_a_number_that_is_nearly_zero_is_read():
    table = TABLE.assign(dose=[1e-310, *TABLE.dose[1:]])
    Path("a.json").write_text(json.dumps(table.to_dict("list")))
    table.to_csv("a.csv", index=False)
    assert load_task("a.json/logistic").train.digest == load_task("a.csv/logistic").train.digest


@pytest.mark.parametrize(
    "text",
    [
        *(TABLE.to_json(orient=form) for form in ("split", "index", "table")),
        json.dumps({"data": TABLE.to_dict("records")}),
    ],
    ids=range(4),
)
def test_another_form_gets_one_message(text):
    Path("a.json").write_text(text)
    with pytest.raises(UserError, match="write a list with an object for each row"):
        load_task("a.json/logistic")


@pytest.mark.parametrize(
    "content", [{"10": [1, 2], "9": [3, 0]}, {"b": [1, 2], "a": [0, 3]}, [[0.0, 3.0], [2, 1]], [5, 7, 7, 5]]
)
def test_a_partition_can_list_the_samples_of_each_client(content):
    Path("a.json").write_text(json.dumps(content))
    np.save("a.npy", np.array([[0, 3], [1, 2]]))
    assert read_groups(Path("a.json"), 4).tolist() == read_groups(Path("a.npy"), 4).tolist() == [0, 1, 1, 0]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ([[0, 1], [1, 2, 3]], "sample 1 again"),
        ([[1, 2], [3, 4]], "sample 4:"),
        ([[0], [1, 3]], "no group has the sample 2"),
        ({"a": {"train": [0]}}, "no list"),
    ],
)
def test_each_sample_must_be_listed_once(content, words):
    Path("a.json").write_text(json.dumps(content))
    with pytest.raises(UserError, match=words):
        read_groups(Path("a.json"), 4)
