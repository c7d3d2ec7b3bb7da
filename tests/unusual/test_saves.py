"""Under ``launch``, unusual uses of ``torch.save`` and ``torch.load`` end as they do in plain Python."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

import forked

pytestmark = [pytest.mark.slow, pytest.mark.unix]


def outcomes_of(folder, *launcher):
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("unusual_saves.py"), folder)
    subprocess.run([*forked.python(), *launcher, "unusual_saves.py"], cwd=folder, check=True)
    return json.loads((folder / "outcomes.json").read_text())


def test_each_use_leaves_the_same_files_or_raises_the_same_kind_of_error(tmp_path):
    plain = outcomes_of(tmp_path / "plain")
    assert sum("raises" in str(outcome) for outcome in plain.values()) < len(plain) / 3
    for damaged in ("function.pt", "large.pt"):  # under launch, a save that fails leaves no file
        plain["files"].remove(damaged)
    assert outcomes_of(tmp_path / "launched", "-m", "manyhands", "launch", "--hosts", "1", "--per-host", "1") == plain
