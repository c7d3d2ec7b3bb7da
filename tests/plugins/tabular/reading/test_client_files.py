"""The usual layouts of clients' files give one client for each name, with its own test rows."""

import re
from pathlib import Path

import pytest

from manyhands import load_task
from manyhands.plugins.tabular.reading.client_files import files_of_clients
from manyhands.utils.errors import UserError


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names):
    """The whole part of x is the place of the file's name."""
    for place, name in enumerate(names):
        file = Path("d", name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("x,label\n" + "".join(f"{place + row / 32},{row % 2}\n" for row in range(20)))


def found(test=None):
    clients = files_of_clients(Path("d"), test and Path(test))
    return {name: [file.relative_to("d").as_posix() for file in files] for name, files in clients.items()}


@pytest.mark.parametrize(
    "layout",
    [
        ("{}.csv", "{}_test.csv"),
        ("{}_train.csv", "{}_test.csv"),
        ("{}/train.csv", "{}/test.csv"),
        ("{} - Training.CSV", "{} (Test Set).xlsx"),
        ("train_{}.csv", "test-{}.csv.gz"),
        ("{}Train.csv", "{}Test.csv"),
        ("{}_train_data.csv", "{}.val.csv"),
        ("{0}/{0}.csv", "{0}/{0}_test.csv"),
        ("train/{}.csv", "test/{}_test.csv"),
        ("{}_train/data.csv", "{}_test/data.csv"),
    ],
)
def test_each_name_is_a_client(layout, capsys):
    wanted = {name.lower(): [form.format(name) for form in layout] for name in ("Devon", "site_1", "site_11")}
    write(*(name for names in wanted.values() for name in names))
    assert found() == wanted
    assert "warning" not in capsys.readouterr().err


@pytest.mark.slow
def test_a_client_gets_the_rows_of_its_own_files():
    write("north/train.csv", "south/train.csv", "north/test.csv", "south/test.csv", "run/history.jsonl", "run/run.json")
    task = load_task("d/logistic")
    assert task.clients == ("north", "south")
    assert task.train.inputs[:, 0].int().tolist() == task.groups.tolist() == [0] * 20 + [1] * 20
    assert (task.test.inputs[:, 0].int() - 2).tolist() == task.test_groups.tolist() == [0] * 20 + [1] * 20


def test_without_tests_beside_them_clients_have_the_names_of_their_files():
    write("a_train.csv", "a.csv", "t/a_train.csv", "t/a.csv")
    assert found("d/t") == {"a": ["a.csv", "t/a.csv"], "a_train": ["a_train.csv", "t/a_train.csv"]}


@pytest.mark.parametrize("others", ["test.csv val.csv", "global_test.csv", "a_test.csv b_test.csv test.csv"])
def test_the_advised_test_works_at_once(others):
    write("a.csv", "b.csv", *others.split())
    with pytest.raises(UserError) as error:
        found()
    assert [*found(re.search(r"test=(\S+)", str(error.value))[1])] == ["a", "b"]


@pytest.mark.parametrize(
    ("names", "words"),
    [
        ("a.csv a_test.csv b.csv", "no test file for b"),
        ("a.csv a_train.csv a_val.csv a_test.csv", "does not use a.csv, a_val.csv"),
        ("a.csv b.csv test/a.csv test/b.csv", "write test=d"),
        ("all.csv a/train.csv a/test.csv", "all.csv elsewhere"),
        ("north.csv northtest.csv", "northtest.csv is a client"),
    ],
)
def test_a_file_that_may_be_meant_otherwise_is_named(names, words, capsys):
    write(*names.split())
    found()
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("names", "words"),
    [
        ("a.csv a_test.csv b_test.csv", "b_test.csv looks like test data"),
        ("a.csv a_test.csv a_test.xlsx", "both test data"),
        ("a_test.csv", "no table to train on, because .*a_test.csv mean test data"),
        ("X_train.csv X_test.csv y_train.csv y_test.csv", "inputs and targets in separate files"),
    ],
)
def test_an_unclear_folder_is_refused(names, words):
    write(*names.split())
    with pytest.raises(UserError, match=words):
        found()


@pytest.mark.parametrize("layout", ["{}/train.csv", "{}/data.csv", "train/{}.csv"])
def test_clients_in_subfolders_share_the_test_above_them(layout, capsys):
    write("test.csv", *map(layout.format, "ab"), "comparison/study.json")
    for test in (None, "test.csv"):
        with pytest.raises(UserError, match=r"test=d.test\.csv$"):
            found(test)
    assert found("d/test.csv") == {name: [layout.format(name), "test.csv"] for name in "ab"}
    assert not capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["{}/{}/rows.csv", "{}/data/{}.csv"])
def test_tables_further_down_are_not_taken_for_texts(layout):
    write(*(layout.format(name, part) for name in "ab" for part in ("train", "test")))
    with pytest.raises(UserError, match="nested too deeply"):
        load_task("d/logistic")
