"""``manyhands calibrate``: a profile in a file, a table, and one line for what cannot be."""

import json
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from manyhands import Processes, Specification, lab
from manyhands.advice.predict import calibrate
from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.updates.compression import COMPRESSIONS


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--batch-size", "32"], "--batch-size needs two sizes or more"),
        (["--hosts", "3"], "--hosts must be 2 (emulated hosts) or 0"),
        (["--task", "mnist-mini/oracle"], "oracle"),
        (["--threads", "-1"], "--threads must be from 0 to 1024, not -1"),
        (["--hosts", "2", "--network", "fast"], "'fast' is not a rate"),
        (["--out", "here.json"], "here.json exists already"),
    ],
)
def test_what_cannot_be_is_said_in_one_line(
    words: list[str], complaint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "here.json").write_text("{}")
    assert main(["calibrate", *words]) == 2
    text = capsys.readouterr().err
    assert complaint in text
    assert len(text.splitlines()) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["here.json"]


@pytest.mark.slow
@pytest.mark.usefixtures("short_calibration")
def test_a_profile_is_written_shown_and_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    told: list[object] = []
    monkeypatch.setattr("manyhands.studies.progress.counting", lambda *_: nullcontext(told.append))
    monkeypatch.setattr(calibrate, "write_profile", write := Mock(wraps=calibrate.write_profile))
    assert main(["calibrate", "--batch-size", "8", "32", "--out", "profiles/mine.json"]) == 0
    assert told == calibrate.stages()
    (text, log), path = capsys.readouterr(), Path("profiles/mine.json")
    assert "calibrating, part 2 of 3: overlap\n" in log
    assert text.splitlines()[-1] == str(path)
    profile = DeviceProfile.load(str(path))
    assert profile == write.call_args.args[0]
    assert profile.digest in text
    assert profile.compression.keys() == COMPRESSIONS.keys() - {"none"}
    assert json.loads(path.read_text())["hardware"]["cores"] >= 1
    assert "κ" in text
    assert max(map(len, text.splitlines())) <= 80
    assert main(f"predict --profile {path} --strategy all-reduce --workers 2 --out p --json".split()) == 0
    assert json.loads(capsys.readouterr().out)["predictions"]
    cluster = calibrate.as_simulated(path, profile, Processes())
    result = lab.dry_run(Specification(task="mnist-mini/lenet5", workers=3, epochs=1, cluster=cluster))
    assert result.seconds > 0
    assert all(ledger.compute > 0 for ledger in result.ledgers.values())
