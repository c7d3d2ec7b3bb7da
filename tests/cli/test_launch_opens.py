"""A restarted script may overwrite its checkpoint only after it has read it, whichever library it saves with."""

import os
import subprocess
import sys

import pytest

from manyhands.cli.script_process import reach_children
from manyhands.clusters.launch import place
from manyhands.clusters.launch.checkpoint_log import CheckpointLog, FileUse

pytestmark = pytest.mark.slow

WITHOUT_WAITING = "import time; time.sleep = lambda _: None\n"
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
    return subprocess.run([sys.executable, "-c", WITHOUT_WAITING + script], cwd=folder, env=variables).returncode


@pytest.mark.parametrize(
    ("name", "load", "save"),
    [
        ("a.pkl", "open(FILE, 'rb').close()", "open(FILE, 'wb').write(b'new')"),
        ("a", "open(FILE).close()", "import os; open('part', 'w').close(); os.replace('part', FILE)"),
        ("a", "open(FILE).close()", "import shutil; shutil.rmtree('out')"),
        ("a.safetensors", f"{NUMPY}load_file(FILE)", f"{NUMPY}save_file({{'a': numpy.ones(1)}}, FILE)"),
    ],
    ids=["open", "rename", "empty the folder", "safetensors"],
)
def test_a_checkpoint_is_replaced_only_after_it_was_read(name, load, save, log, tmp_path):
    file, content = tmp_path / "out" / name, (2).to_bytes(8, "little") + b"{}"
    file.write_bytes(content)
    log.protect([FileUse("written", os.path.join("out", name))])
    assert run_rank(f"FILE = {str(file)!r}\n{save}", tmp_path) == 2
    assert file.read_bytes() == content
    assert run_rank(f"FILE = {str(file)!r}\n{load}\n{save}", tmp_path) == 0


def test_the_launcher_learns_what_a_script_has_looked_for(log, tmp_path):
    log.protect([])
    script = (
        "import glob, os, pathlib, pickle\n"
        "assert pickle.loads(pickle.dumps(os.path.exists)) is os.path.exists\n"
        "os.path.exists('a.pt'), pathlib.Path('b.pt').is_file(), glob.glob('out/*.pt'), os.path.isfile(1)\n"
        "os.makedirs('.cache'), open('.cache/c', 'w'), open('appended', 'a'), open('c.pt', 'w')"
    )
    assert run_rank(script, tmp_path) == 0
    uses = {(use.action, use.path) for use in log.take_new()}
    assert uses >= {("sought", "a.pt"), ("sought", "b.pt"), ("sought", "out/")}
    assert [path for action, path in uses if action == "written"] == ["c.pt"]
