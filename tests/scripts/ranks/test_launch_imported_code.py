"""Ranks compare their code as they have imported it, whatever the user does to the files afterwards."""

import json
import subprocess
import sys

import pytest

from manyhands.scripts.ranks.same_start import RankStart, contradiction

pytestmark = pytest.mark.slow

SCRIPT = """
import json, pathlib, sys, types
import torch.distributed as dist
import early
from manyhands.scripts.ranks.same_start import LoadLog

(log := LoadLog(types.SimpleNamespace(folder="."))).install()
import late
for name in sys.argv[1:]:
    pathlib.Path(name).write_text("edited = True")
dist.get_rank = lambda: 0
print(json.dumps(log.close()))
"""


def start_in(folder, *edited, late=""):
    folder.mkdir()
    for name, text in {"train.py": SCRIPT, "early.py": "", "late.py": late}.items():
        (folder / name).write_text(text)
    return RankStart(*json.loads(subprocess.check_output([sys.executable, "train.py", *edited], cwd=folder)))


def test_only_an_edit_before_the_import_stops_a_job(tmp_path):
    first = start_in(tmp_path / "first")
    assert not contradiction(first, start_in(tmp_path / "edited", "train.py", "early.py", "late.py"), (1, 1))
    assert ": late.py. Update" in contradiction(first, start_in(tmp_path / "stale", late="rate = 2"), (1, 1))
