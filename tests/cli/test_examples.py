"""``manyhands examples``: the guides' files, for users who have no checkout."""

import json
import tomllib
from pathlib import Path

import pytest

from manyhands.cli import examples
from manyhands.cli.main import main

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()}


def test_all_examples_are_copied():
    assert main(["examples"]) == 0
    assert contents(Path("examples")) == contents(ROOT / "examples")
    for folder in ("notebooks", "notebooks/jupyter"):
        assert contents(Path("examples", folder)) == contents(ROOT / folder)


def test_each_exercise_has_a_starting_file_that_gives_nothing_away():
    main(["examples"])
    starts = contents(Path("examples/exercises"))
    assert starts.keys() == {file.name for file in ROOT.glob("src/manyhands/exercises/[!_]*.py")}
    assert not [name for name, text in starts.items() if b"..." not in text or b"hidden=" in text]


def test_an_edited_file_stays_and_a_deleted_one_returns(capsys):
    main(["examples"])
    Path("examples/digits.py").write_text("mine")
    Path("examples/own_loop.py").unlink()
    capsys.readouterr()
    assert main(["examples", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["copied"] == ["own_loop.py"]
    assert Path("examples/digits.py").read_text() == "mine"


def test_a_file_in_place_of_the_folder_is_an_error(capsys):
    Path("examples").write_text("mine")
    assert main(["examples"]) == 2
    assert "cannot copy the examples to examples" in capsys.readouterr().err


def test_the_wheel_has_the_examples_where_the_command_looks():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    included = project["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"]
    for name in examples.SOURCES:
        assert Path(included[name]).parts == (examples.PACKAGE.name, name)


@pytest.mark.parametrize(
    "command",
    [
        "train --task examples/digits.py:task",
        "train --task examples/patients.csv/logistic:targets=diagnosis",
        "launch --hosts 1 examples/own_loop.py",
    ],
)
def test_the_error_for_a_missing_example_names_the_command(command, capsys):
    assert main(command.split()) == 2
    assert capsys.readouterr().err.endswith("To get the examples, run: manyhands examples\n")


def test_other_errors_do_not(capsys):
    main(["examples"])
    assert main(["train", "--task", "examples/absent.py:task"]) == 2
    assert "manyhands examples" not in capsys.readouterr().err
