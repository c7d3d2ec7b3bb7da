"""The launcher learns what a script writes and reads, whichever library it saves with."""

import os
import subprocess
import sys

import pytest

from manyhands.scripts.job import place
from manyhands.scripts.job.checkpoint_log import CheckpointLog, EarlierSaves
from manyhands.scripts.ranks.script_process import reach_children

pytestmark = pytest.mark.slow

NUMPY = "import numpy; from safetensors.numpy import load_file, save_file; "


@pytest.fixture
def log(tmp_path):
    for folder in ("agent", "out"):
        (tmp_path / folder).mkdir()
    return CheckpointLog(tmp_path / "agent")


def run_rank(script, folder):
    variables = os.environ | {place.FOLDER: str(folder / "agent"), "TORCHELASTIC_RUN_ID": "job", "RANK": "0"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "WORLD_SIZE": "1", "GROUP_WORLD_SIZE": "1"}
    reach_children(variables)
    return subprocess.run([sys.executable, "-c", script], cwd=folder, env=variables).returncode


@pytest.mark.parametrize(
    ("name", "load", "save"),
    [
        ("a.pkl", "open(FILE, 'rb').close()", "open(FILE, 'wb').write(b'new')"),
        ("a", "open(FILE).close()", "import os; open('part', 'w').close(); os.replace('part', FILE)"),
        ("a.safetensors", f"{NUMPY}load_file(FILE)", f"{NUMPY}save_file({{'a': numpy.ones(1)}}, FILE)"),
    ],
    ids=["open", "rename", "safetensors"],
)
def test_the_launcher_learns_of_each_load_and_save(name, load, save, log, tmp_path):
    file, path = tmp_path / "out" / name, os.path.join("out", name)
    file.write_bytes((2).to_bytes(8, "little") + b"{}")
    log.expect(EarlierSaves([path], [path], must_load=True))
    assert run_rank(f"FILE = {str(file)!r}\n{load}\n{save}", tmp_path) == 0
    assert [use.action for use in log.take_new() if use.path == path] == ["loaded", "written"]


def test_a_script_without_steps_is_stopped_before_it_replaces_a_checkpoint_that_it_has_not_read(log, tmp_path):
    (tmp_path / "last.pkl").write_text("300")
    log.expect(EarlierSaves(["last.pkl"], ["last.pkl", "arguments.pkl"], must_load=True))
    script = "import time; time.sleep = str; open('arguments.pkl', 'w'); open('arguments.pkl'); open('last.pkl', 'w')"
    assert run_rank(script, tmp_path) == 2
    assert [use.action for use in log.take_new()] == ["written", "forgot"]
    assert (tmp_path / "last.pkl").read_text() == "300"


def test_caches_and_logs_are_no_saves_and_a_test_for_a_file_is_left_alone(log, tmp_path):
    log.expect(EarlierSaves([], []))
    script = (
        "import genericpath, os, tempfile\n"
        "tempfile.TemporaryFile(dir='out')\n"
        "assert os.path.exists is genericpath.exists\n"
        "os.makedirs('.cache'), open('.cache/c', 'w'), open('appended', 'a'), open('c.pt', 'w')"
    )
    assert run_rank(script, tmp_path) == 0
    assert [use.path for use in log.take_new() if use.is_write] == ["c.pt"]
