"""An agent waits for a save before it stops a rank, but not for a file that the rank keeps open."""

import subprocess
import sys

import pytest

from manyhands.scripts.launch.running_saves import wait_for_saves

pytestmark = [pytest.mark.slow, pytest.mark.linux]

STEP = "from manyhands.scripts.launch.running_saves import note_lasting_files; note_lasting_files('.')"


@pytest.mark.parametrize(
    ("statements", "is_saving"),
    [
        ("file = open('last.pkl', 'wb')", True),
        (f"{STEP}; file = open('last.h5', 'w+b')", True),
        (f"{STEP}; file = os.open('.', os.O_TMPFILE | os.O_WRONLY)", True),
        (f"file = open('history', 'w'); {STEP}", False),
        (f"{STEP}; file = open('train.log', 'a'); table = open('losses.csv', 'w')", False),
        (f"{STEP}; file = open(os.__file__)", False),
        ("database = open('mlflow.db', 'w+b')", False),
        ("os.dup2(os.open('output', os.O_CREAT | os.O_WRONLY), 2); os.close(3)", False),
    ],
)
def test_only_a_save_delays_a_stop(statements, is_saving, tmp_path):
    command, said = [sys.executable, "-uc", f"import os; {statements}; print(); os.read(0, 1)"], []
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        assert rank.stdout.readline()
        wait_for_saves(tmp_path, [rank.pid], 0, said.append)
    assert bool(said) == is_saving
