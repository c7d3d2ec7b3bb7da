"""``manyhands schedule``: built-in schedules, your own, and mistakes."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from manyhands.cli.main import main
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES

MINE = """\
from manyhands.strategies.pipeline_schedules import Move, PipelineSchedule

class OneByOne(PipelineSchedule):
    def moves(self, stage, stages, parts):
        for part in range(parts):
            yield Move("F", part)
            yield Move("B", part)

class Forgetful(PipelineSchedule):
    def moves(self, stage, stages, parts):
        yield Move("F", 0)

class Broken(PipelineSchedule):
    def moves(self, stage, stages, parts):
        yield Move("F", [][stage])
"""


@pytest.fixture(autouse=True)
def mine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("my_schedules.py").write_text(MINE)
    yield
    for name in ("one-by-one", "forgetful", "broken"):
        PIPELINE_SCHEDULES.pop(name, None)
    sys.modules.pop("my_schedules", None)


def test_without_names_it_shows_all(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["schedule", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)["schedules"]
    assert {one["schedule"]: one["bubble"] for one in shown} == {
        "gpipe": pytest.approx(3 / 8),
        "1f1b": pytest.approx(3 / 8),
        "interleaved": pytest.approx(3 / 16),
        "zero-bubble": pytest.approx(1 / 8),
    }
    assert shown[1]["held"] == [4, 3, 2, 1]
    assert shown[1]["stages"][3][:2] == [["F0", 3, 4], ["B0", 4, 6]]


@pytest.mark.slow
def test_one_of_your_own(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["--stages", "2", "--micro-batches", "2", "--send", "0.5", "--json"]
    assert main(["schedule", "my_schedules.py:OneByOne", "interleaved:3", *words]) == 0
    mine, other = json.loads(capsys.readouterr().out)["schedules"]
    assert (mine["schedule"], mine["total"], mine["held"]) == ("one-by-one", 14, [1, 1])
    assert other["schedule"] == "interleaved:3"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--stages", "0"], "--stages must be at least 1, not 0"),
        (["--micro-batches", "99999999999"], "99,999,999,999 micro-batches with gpipe are too many: choose fewer"),
        (["--forward", "1e-12"], "--forward must be from 1e-06 to 1e+06, not 1e-12"),
        (["fast"], "unknown schedule 'fast': choose from gpipe, 1f1b, interleaved, zero-bubble"),
        (["--weight-gradient", "2"], "--weight-gradient must be below --backward, which is 2"),
        (["--out", "a.txt"], "--out cannot write a.txt: its name must end in .html, .svg, .png, .pdf"),
        (["my_schedules.py:Forgetful"], "schedule forgetful: stage 0 never does F1"),
        (["my_schedules.py:Broken"], "my_schedules.py, line 15: IndexError: list index out of range"),
        (["my_schedules.py:Nothing"], "has no schedule 'Nothing': choose from OneByOne, Forgetful, Broken"),
    ],
)
def test_mistakes_end_in_one_line(words: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["schedule", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not list(Path().glob("a.*"))


@pytest.mark.slow
def test_training_with_one_of_your_own(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["train", "--task", "mnist-mini/mlp", "--strategy", "pipeline", "--workers", "2", "--epochs", "1"]
    words += ["--samples", "64", "--test-samples", "10", "--quiet"]
    assert main([*words, "--strategy.schedule", "my_schedules.py:Forgetful", "--out", "no"]) == 2
    assert "schedule forgetful: stage 0 never does F1" in capsys.readouterr().err
    assert not Path("no").exists()
    assert main([*words, "--strategy.schedule", "my_schedules.py:OneByOne", "--out", "one"]) == 0
    record = json.loads(Path("one/run.json").read_text())
    assert record["specification"]["strategy"]["schedule"] == "one-by-one"
    assert record["source"]["own"] == ["my_schedules.py:OneByOne"]
    assert main([*words, "--out", "usual"]) == 0
    assert Path("one/model.safetensors").read_bytes() == Path("usual/model.safetensors").read_bytes()
    PIPELINE_SCHEDULES.pop("one-by-one")
    sys.modules.pop("my_schedules")
    assert main(["train", "--from", "one", "--quiet", "--out", "again"]) == 2
    assert main(["train", "--from", "one", "--trust", "--quiet", "--out", "again"]) == 0


@pytest.mark.slow
def test_extreme_times_can_be_drawn(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["--forward", "1e-6", "--backward", "1e-6", "--out", "a.svg"]
    assert main(["schedule", "1f1b", *words]) == 0
    assert main(["schedule", "1f1b", *words, "--send", "1e6"]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.slow
def test_torch_is_not_imported() -> None:
    code = "import sys; from manyhands.cli.main import main; main(['schedule']); sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True).returncode == 0
