"""Your own files: as modules, as strategies, optimizers, partitions and tasks, and when a saved run names them.

`test_study_file` tests the errors of a file's code.
"""

import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from manyhands.cli import main as main_module
from manyhands.cli.main import main
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.strategies import STRATEGIES, LocalSGD
from manyhands.tasks.partition import PARTITIONS
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import name_of_class, split_name
from manyhands.utils.user_code.own_files import run_file
from this_system import NO_SUCH_FILE


@pytest.fixture(autouse=True)
def imports_as_before(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield
    for name in ("mine_too", "mine_as_well", "parts_of_mine"):
        sys.modules.pop(name, None)


def test_a_file_is_run_once_until_it_changes(tmp_path: Path) -> None:
    path = tmp_path / "mine_too.py"
    path.write_text("value = 1\n")
    first = run_file(path, "")
    assert run_file(path, "") is first
    path.write_text("value = 22\n")
    assert run_file(path, "").value == 22
    assert sys.modules["mine_too"].value == 22


def test_files_of_one_name_in_two_folders(tmp_path: Path) -> None:
    values = []
    for number in (1, 2, 1):
        path = tmp_path / str(number) / "mine_too.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"value = {number}\n")
        values.append(run_file(path, "").value)
    assert values == [1, 2, 1]


def test_files_with_one_name_and_date_are_told_apart_by_their_folders(tmp_path, monkeypatch):
    for student in ("first", "second"):
        (tmp_path / student).mkdir()
        monkeypatch.chdir(tmp_path / student)
        file = Path("mine_too.py")
        file.write_text(f"STUDENT = {student!r}")
        os.utime(file, (1e9, 1e9))  # as after unpacking an archive
        assert student == run_file(file, "a test").STUDENT


def test_what_is_imported_already_is_taken_as_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "mine_as_well.py").write_text("value = []\n")
    import mine_as_well

    assert run_file(tmp_path / "mine_as_well.py", "") is mine_as_well


def test_a_file_that_fails_leaves_no_module(tmp_path: Path) -> None:
    path = tmp_path / "mine_too.py"
    path.write_text("1 / 0\n")
    with pytest.raises(UserError, match="line 1: ZeroDivisionError"):
        run_file(path, "")
    assert "mine_too" not in sys.modules


@pytest.mark.parametrize("name", ["statistics", "tabnanny", "manyhands", "torch"])
def test_a_file_hides_no_module(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"{name}.py"
    path.write_text("")
    with pytest.raises(UserError, match=f"there is already a module called {name}: rename the file"):
        run_file(path, "")


PARTS = """\
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from manyhands import Node, Strategy, load_task
from manyhands.tasks.partition import Partition
from manyhands.optim.optimizers import SGD

Path("marker").touch()


@dataclass(frozen=True, kw_only=True)
class EveryOther(Strategy):
    \"\"\"Workers average their weights now and then.\"\"\"

    every: int = 1
    \"\"\"steps between two averages\"\"\"

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            node.step(await node.gradient(batch))
            if batch.step % self.every == 0:
                node.weights = await node.mean(node.weights)


@dataclass(frozen=True, kw_only=True)
class Half(SGD):
    \"\"\"Half a step.\"\"\"

    def _step(self, parameters, gradient, scale, *others):
        super()._step(parameters, gradient, scale / 2, *others)


@dataclass(frozen=True)
class InTurn(Partition):
    \"\"\"Each worker gets some samples in turn.\"\"\"

    samples: int = 1

    def _owners(self, targets, workers, rng):
        return np.arange(len(targets)) // self.samples % workers


class Gossip(Strategy):
    pass


class Plain(EveryOther):
    factor: float = 2.0


@dataclass(frozen=True, kw_only=True)
class Bare(EveryOther):
    factor: float


def task():
    return load_task("mnist-mini/logistic").first(200)
"""
TINY = ["--cluster", "simulated", "--workers", "2", "--batch-size", "50", "--epochs", "2", "--quiet"]


def command(*words: str) -> int:
    """Run a command as a new program would, which does not know your files yet."""
    sys.modules.pop("parts_of_mine", None)
    for members, name in ((STRATEGIES, "every-other"), (OPTIMIZERS, "half"), (PARTITIONS, "in-turn")):
        members.pop(name, None)  # type: ignore[attr-defined]
    Path("marker").unlink(missing_ok=True)
    return main(words)


@pytest.fixture
def parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "parts_of_mine.py").write_text(PARTS)
    yield tmp_path / "parts_of_mine.py"
    STRATEGIES.pop("every-other", None)
    OPTIMIZERS.pop("half", None)
    PARTITIONS.pop("in-turn", None)


def trained(*words: str, out: str = "run") -> dict[str, Any]:
    """The ``run.json`` of a run with your own strategy, optimizer and partition."""
    own = ["--strategy", "parts_of_mine.py:EveryOther", "--strategy.every", "2", "--optimizer", "parts_of_mine.py:Half"]
    own += ["--partition", "parts_of_mine.py:InTurn:5"]
    assert command("train", *own, *TINY, *words, "--out", out) == 0
    record: dict[str, Any] = json.loads((Path(out) / "run.json").read_text())
    return record


def history(folder: str) -> str:
    return (Path(folder) / "history.jsonl").read_text()


@pytest.mark.slow
def test_your_own_classes_are_like_those_of_the_package(parts: Path) -> None:
    record = trained("--task", "mnist-mini/logistic", "--samples", "200")
    specification = record["specification"]
    assert specification["strategy"] == {"name": "every-other", "compression": "none", "every": 2}
    assert specification["optimizer"]["name"] == "half"
    assert specification["partition"] == "in-turn:5"
    assert record["method"]["about"].startswith("Workers average")
    words = shlex.split(record["command"])[1:]
    assert words == ["train", "--from", "run/run.json", "--trust"]
    assert command(*words, "--quiet", "--out", "again") == 0
    assert history("again") == history("run")
    predicted = ["--strategy", "parts_of_mine.py:EveryOther:every=3", "local-sgd", "--workers", "2"]
    assert command("predict", *predicted, "--task", "mnist-mini/logistic", "--json", "--out", "prediction") == 0
    assert "every-other:every=3" in Path("prediction/prediction.json").read_text()


@pytest.mark.slow
def test_looking_at_a_run_never_runs_the_code_that_its_folder_names(
    parts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trained("--task", "parts_of_mine.py:task")
    trained("--task", "mnist-mini/logistic", "--samples", "200", "--partition", "iid", out="built-in")
    run_json = Path("run/run.json")
    stopped = json.loads(run_json.read_text()) | {"status": "stopped"}

    for words in (["report", "run"], ["export", "run"], ["evaluate", "built-in"], ["compare", "--help"]):
        assert command(*words, *([] if "--help" in words else ["--quiet"])) == 0
        assert not Path("marker").exists(), words
    capsys.readouterr()
    refused = (["evaluate", "run"], ["retime", "run", "--network", "1G"], ["train", "--from", "run"])
    for words in refused:
        assert command(*words) == 2
        assert not Path("marker").exists(), words
        said = capsys.readouterr().err
        assert said.startswith("manyhands: error: run uses the code in parts_of_mine.py: read that file, then add")
        assert command(*words, "--trust", "--quiet") == 0
        assert Path("marker").exists()
        capsys.readouterr()
    run_json.write_text(json.dumps(stopped))
    assert command("train", "--resume", "run") == 2
    assert not Path("marker").exists()
    assert command("train", "--resume", "run", "--trust") == 0


@pytest.mark.slow
def test_looking_at_a_run_calls_no_function_of_an_installed_package(
    parts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trained("--task", "mnist-mini/logistic", "--samples", "200", "--partition", "iid")
    file = Path("run/run.json")
    file.write_text(file.read_text().replace("mnist-mini/logistic", f"{main_module.__file__}:main"))
    capsys.readouterr()
    assert command("evaluate", "run") == 2
    assert "main.py: read that file, then add --trust to run it" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_does_not_continue_with_other_code(parts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    record = trained("--task", "mnist-mini/logistic", "--samples", "200")
    Path("run/run.json").write_text(json.dumps(record | {"status": "stopped"}))
    parts.write_text(PARTS.replace("% self.every == 0", "% self.every == 1"))
    assert command("train", "--resume", "run", "--trust") == 2
    said = capsys.readouterr().err
    assert re.search(r"run cannot continue, because .+ changed", said)
    assert "start again with --from run" in said


@pytest.mark.slow
def test_a_folder_cannot_name_a_file_in_place_of_a_value(parts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trained("--task", "mnist-mini/logistic", "--samples", "200")
    file = Path("run/run.json")
    record = json.loads(file.read_text())
    record["source"]["own"] = []
    record["specification"] |= {
        "strategy": {"name": "gossip"}, "optimizer": None, "partition": "parts_of_mine.py:InTurn"
    }  # fmt: skip
    file.write_text(json.dumps(record))
    assert command("report", "run", "--quiet") == 0
    capsys.readouterr()
    assert command("train", "--from", "run") == 2
    assert "unknown partition 'parts_of_mine.py'" in capsys.readouterr().err
    assert not Path("marker").exists()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--strategy", "parts_of_mine.py:Nothing"], "has no strategy 'Nothing': choose from EveryOther"),
        (["--strategy", "parts_of_mine.py"], "needs the name of a class: write parts_of_mine.py:NAME"),
        (
            ["--strategy", "elsewhere.py:Mine"],
            f"cannot read elsewhere.py ({NO_SUCH_FILE}): write the name of a b",
        ),
        (["--optimizer", "parts_of_mine.py:task"], "has no optimizer 'task': choose from Half"),
        (["--partition", "parts_of_mine.py:Half"], "has no partition 'Half': choose from InTurn"),
        (["--partition", "parts_of_mine.py:InTurn:a"], "samples must be a whole number, not 'a'"),
        (
            ["--strategy", "parts_of_mine.py:Gossip"],
            "Gossip has the name of a built-in class, 'gossip': choose another",
        ),
    ],
)
def test_mistakes_end_in_one_line(
    words: list[str], message: str, parts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command("train", *words) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def test_names_and_options() -> None:
    assert split_name("gossip:topology=ring") == ("gossip", "topology=ring")
    assert split_name("my/own.py:Mine:every=2") == ("my/own.py:Mine", "every=2")
    assert split_name("iid") == ("iid", "")
    assert split_name("pipeline:schedule=own.py:Mine") == ("pipeline", "schedule=own.py:Mine")
    assert name_of_class(LocalSGD) == "local-sgd"


@pytest.mark.slow
def test_a_strategy_of_a_module_that_was_never_imported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """As ``runpy.run_path`` and ``importlib.util.module_from_spec`` make them."""
    names: dict[str, Any] = {"__name__": "never_imported"}
    lines = [
        "from dataclasses import dataclass",
        "from manyhands import register",
        "from manyhands.strategies import LocalSGD",
    ]
    lines += ["@register('homeless')", "@dataclass(frozen=True, kw_only=True)", "class Homeless(LocalSGD):"]
    exec("\n".join([*lines, "    share: float = 0.5"]), names)
    assert main(["train", "--strategy", "homeless", "--help"]) == 0
    assert "--strategy.share" in capsys.readouterr().out
    tiny = ["--task", "mnist-mini/logistic", "--samples", "64", "--epochs", "1", "--workers", "2"]
    assert main(["train", *tiny, "--strategy", "homeless:share=0.2", "--out", str(tmp_path / "run")]) == 0
