"""``manyhands validate``: one line for what cannot be; and, where hosts can be emulated, a small one."""

import json
from functools import partial
from pathlib import Path

import pytest

from manyhands.advice.predict import calibrate, validate
from manyhands.cli.main import main
from shortcuts import let_cores_sleep

SMALL = ["--task", "mnist-mini/logistic", "--batch-size", "8", "--strategy", "gossip", "--workers", "2"]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--batch-size", "64"], "--batch-size needs 2 values, one for each profile or task, not 1"),
        (["--repeats", "1"], "--repeats must be at least 2"),
        (["--profile", "none.json", "--batch-size", "64"], "none.json is missing"),
        ([*SMALL, "--cpus", "0.25", "--slow", "1:3"], "--slow 1:3 with --cpus 0.25 gives a host 0.0833 of a"),
        ([*SMALL, "--cpus", "1.5"], "--cpus is a share of one core, so it must be at most 1, not 1.5"),
        ([*SMALL, "--cpus", "0.15", "--slow", "none"], "--cpus must be at least 0.2"),
        ([*SMALL, "--batch-size", "500"], "a calibration trains with --batch-size 500, but it has only 6,000 samples"),
        ([*SMALL, "--document", "."], "cannot write .: choose a file in a folder in which you can write"),
    ],
)
def test_what_cannot_be_is_said_in_one_line(
    words: list[str], complaint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["validate", *words]) == 2
    text = capsys.readouterr().err
    assert complaint in text
    assert len(text.splitlines()) == 1
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.usefixtures("emulation", "short_calibration")
def test_a_small_validation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(validate, "SECONDS", 0.1)
    monkeypatch.setattr(validate, "predict_step", partial(validate.predict_step, seeds=2))
    monkeypatch.setattr(calibrate, "MESSAGES", (*calibrate.MESSAGES[:2], 262_144, 1_048_576))  # the link is slow
    let_cores_sleep(monkeypatch)
    words = ["--task", "mnist-mini/logistic", "--batch-size", "32", "--strategy", "all-reduce"]
    words += ["--workers", "2", "--network", "100Mbit/s", "--repeats", "2", "--document", "page.md", "--out", "found"]
    assert main(["validate", *words]) == 0
    assert "MAPE" in capsys.readouterr().out
    result = json.loads(Path("found/result.json").read_text())
    tables = {table["key"]: table["rows"] for table in result["tables"]}
    assert len(tables["configurations"]) == 2  # with and without a straggler
    assert len(tables["controls"]) == 1
    for row in tables["configurations"]:
        assert row["bytes"] == pytest.approx(row["counted"], rel=1e-6)
        assert row["wire"] == pytest.approx(row["kernel"], rel=0.15)  # messages of 31 kB: many acknowledgements
        assert row["predicted"] > 0
        assert row["measured"]["value"] > 0
    assert "| all |" in Path("page.md").read_text()
    assert (Path("found") / "profiles" / "mnist-mini-logistic.json").is_file()
