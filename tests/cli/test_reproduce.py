"""``manyhands reproduce``."""

import json
from pathlib import Path

import pytest

from manyhands.cli.main import main
from manyhands.studies import reproduction


def test_the_list_shows_all(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["reproduce"]) == 0
    shown = capsys.readouterr().out
    assert max(map(len, shown.splitlines())) <= 80
    assert all(f" {name} " in shown for name in reproduction.reproductions())


def test_a_result_is_shown_and_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(reproduction, "RESULTS", tmp_path / "results.json")
    assert main(["reproduce", "pipeline-bubbles", "--save", "--out", str(tmp_path / "mine")]) == 0
    assert "18.75" in capsys.readouterr().out
    assert main(["reproduce", "--json"]) == 0
    facts = {one["name"]: one for one in json.loads(capsys.readouterr().out)["reproductions"]}
    last = facts["pipeline-bubbles"]["last"]
    assert last["numbers"]["ZB-H1"] == {"mean": 12.5, "half": None, "n": 1}
    assert last["command"] == "manyhands reproduce pipeline-bubbles"
    assert facts["zero-memory"]["last"] is None


@pytest.mark.real_data("shakespeare")
def test_a_shorter_run_has_no_verdict_and_is_not_saved(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shorter = ["reproduce", "nanogpt", "--samples", "24", "--seed", "0"]
    assert main([*shorter, "--out", str(tmp_path)]) == 0
    assert "shorter run" in capsys.readouterr().out
    assert main([*shorter, "--save"]) == 2
    assert "--save is for results with the published settings" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_that_fails_gives_no_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (reproduction.FOLDER / "nanogpt.py").read_text()
    (tmp_path / "wild.py").write_text(text.replace("shakespeare/gpt", "mnist-mini/mlp").replace("1e-3", "1e30"))
    monkeypatch.setattr(reproduction, "FOLDER", tmp_path)
    assert main(["reproduce", "wild", "--samples", "96", "--seed", "0", "--out", str(tmp_path / "out")]) == 2
    assert "has not finished" in capsys.readouterr().err


def test_an_unknown_name_ends_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["reproduce", "perpetuum-mobile"]) == 2
    error = capsys.readouterr().err
    assert "unknown reproduction 'perpetuum-mobile': choose from" in error
    assert error.count("\n") == 1
