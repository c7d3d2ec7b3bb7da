"""Each mistake of ``docs/how-to/troubleshooting.md`` gives the message that the page shows."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import requests
import torch
from pages import ROOT

from manyhands.cli.main import main
from manyhands.scripts.stalls.notice import describe_stall
from manyhands.scripts.stalls.state import RankState

PAGE = (ROOT / "docs/how-to/troubleshooting.md").read_text(encoding="utf-8")
MESSAGES = dict(re.findall(r"^## ([^\n]*)\n\n```text\n(.*?)```", PAGE, re.MULTILINE | re.DOTALL))
TRAIN = "train --task mine.py:task --workers 2 --epochs 1 --out runs/mine"
WRONG_COMMANDS = {
    "The dataset cannot be downloaded": "train --task cifar10/mlp --data-dir data",
    "The training diverged": "train --task mnist-mini/mlp --epochs 1 --lr 1000",
    "The GPU is not found": f"{TRAIN} --device cuda",
    "There is not enough memory": f"{TRAIN} --memory 100MB",
}
WRONG_TASKS = {
    "The model does not take the inputs": ("Linear(20", "Linear(10"),
    "The labels do not fit the outputs": ("% 3", "% 3 + 1"),
    "The targets are not classes": ("% 3", "/ 7"),
}
TASK = """
import torch
from manyhands import Task
data = torch.ones(100, 20), torch.arange(100) % 3
task = Task(model=torch.nn.Linear(20, 3), train=data, test=data)
"""


@pytest.fixture(autouse=True)
def without_network_or_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("requests.get", Mock(side_effect=requests.ConnectionError))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    Path("mine.py").write_text(TASK)
    yield
    sys.modules.pop("mine", None)


def assert_shown(heading: str, printed: str, kind: str = "error") -> None:
    pattern = re.escape(" ".join(MESSAGES[heading].split())).replace("…", ".+")
    assert re.fullmatch(f"manyhands: {kind}: {pattern}", printed.splitlines()[-1].replace("\\", "/")), printed


@pytest.mark.fast_cases("The dataset cannot be downloaded", "The GPU is not found")
@pytest.mark.parametrize("heading", WRONG_COMMANDS)
def test_a_wrong_command(heading: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(WRONG_COMMANDS[heading].split()) == 2
    assert_shown(heading, capsys.readouterr().err)


@pytest.mark.parametrize("heading", WRONG_TASKS)
def test_a_wrong_task(heading: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("mine.py").write_text(TASK.replace(*WRONG_TASKS[heading]))
    assert main(TRAIN.split()) == 2
    assert_shown(heading, capsys.readouterr().err)


@pytest.mark.slow
def test_a_folder_with_another_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(TRAIN.split()) == 0
    assert main(f"{TRAIN} --lr 0.01".split()) == 2
    assert_shown("The folder already has a run", capsys.readouterr().err)


@pytest.mark.slow
def test_a_poor_result(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(TRAIN.split()) == 0
    assert_shown("The training has not helped", capsys.readouterr().err, "warning")


def test_a_job_that_hangs() -> None:
    ranks = [RankState(rank, 4, 100 + rank, {}, step=1500, host=f"lab{1 + rank // 2}") for rank in range(4)]
    waiting = [rank._replace(lines="train.py:44", activity="in backward()", waits="maybe") for rank in ranks[:3]]
    loading = ranks[3]._replace(lines="train.py:41", activity="waiting for its DataLoader")
    notice = "\n".join(describe_stall([*waiting, loading], 60))
    assert MESSAGES["The job hangs"] == f"manyhands: warning: {notice}\n"


def test_every_message_of_the_page_is_tested() -> None:
    tests = Path(__file__).read_text(encoding="utf-8")
    assert len(MESSAGES) == PAGE.partition("\n## ")[2].count("```text")
    assert [heading for heading in MESSAGES if f'"{heading}"' not in tests] == []
