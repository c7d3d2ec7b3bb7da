"""What Ctrl-C, and worse, leave of ``manyhands train`` on processes: a run that can be resumed, and no process."""

import _thread
import os
import signal
import subprocess
import sys
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest
from proc import TWO_WORKERS, alive, descendants, family, forked_manyhands

import forked
from manyhands import Processes, lab
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.runs.folder import RunFolder
from waiting import PATIENCE, until

pytestmark = pytest.mark.unix

FLAGS = [
    *TWO_WORKERS,
    "--epochs",
    "100000",
    "--quiet",
]


def start(folder: Path, *, is_fresh: bool = True) -> subprocess.Popen[str]:
    """Only a fresh command has all its processes in its group."""
    program = [sys.executable, "-m", "manyhands"] if is_fresh else forked_manyhands()
    return subprocess.Popen(
        [*program, "train", *FLAGS, "--out", str(folder)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


@pytest.mark.slow
def test_an_interrupt_while_processes_start_gives_one_line(tmp_path: Path) -> None:
    command = start(tmp_path / "run")
    assert until(lambda: len(descendants(command.pid)) >= 3), command.communicate()  # two nodes, Python's tracker
    pids = descendants(command.pid)
    os.killpg(command.pid, signal.SIGINT)  # as a terminal does
    output, complaint = command.communicate()
    assert (command.returncode, output) == (130, "")
    assert complaint.startswith("manyhands: interrupted"), complaint
    assert complaint.count("\n") == 1
    assert until(lambda: not any(map(alive, pids)))


@pytest.mark.parametrize("has_started", [False, True])
def test_an_interrupt_at_the_start_of_a_process_does_not_leave_it_behind(has_started, monkeypatch):
    really_start, processes = BaseProcess.start, []

    def interrupted(process):
        processes.append(process)
        if has_started:
            really_start(process)
        raise KeyboardInterrupt

    monkeypatch.setattr(BaseProcess, "start", interrupted)
    with pytest.raises(KeyboardInterrupt), ProcessPool(2, Processes()) as pool:
        pool.call(print)
    assert [process.is_alive() for process in processes] == [False]


@pytest.mark.linux
def test_an_interrupt_waits_until_a_new_process_has_its_arguments(monkeypatch):
    really_connect, really_start, started = forkserver.connect_to_new_process, BaseProcess.start, []

    def interrupted(descriptors):
        pipes = really_connect(descriptors)
        _thread.interrupt_main()  # what happens if another thread receives Ctrl-C
        return pipes

    def start_and_note(process):
        really_start(process)
        started.append(process)

    monkeypatch.setattr(forkserver, "connect_to_new_process", interrupted)
    monkeypatch.setattr(BaseProcess, "start", start_and_note)
    with pytest.raises(KeyboardInterrupt), ProcessPool(2, Processes()) as pool:
        pool.call(print)
    assert [process.is_alive() for process in started] == [False]


DAWDLING = """
import time
from pathlib import Path
import torch
from manyhands import Task

class Dawdling(torch.nn.Linear):
    def forward(self, inputs):
        if self.training and len(list(Path("run").glob("checkpoints/[0-9]*"))) == 2 and not Path("hurry").exists():
            time.sleep(0.2)
        return super().forward(inputs)

def task():
    data = torch.ones(500, 4), torch.arange(500) % 2
    return Task(model=lambda: Dawdling(4, 2), train=data, test=data)
"""
"""a task whose second epoch takes 100 seconds, unless there is a file ``hurry``"""


@pytest.mark.parametrize("grace", [0, PATIENCE])
@pytest.mark.slow
def test_a_run_that_a_scheduler_ends_still_reaches_its_next_checkpoint(grace: float, tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    (tmp_path / "mine.py").write_text(DAWDLING)
    argv = ["train", "--task", "mine.py:task", "--strategy", "single", "--epochs", "1000", "--batch-size", "1"]
    command = subprocess.Popen(
        [*forked.python(), "-m", "manyhands", *argv, "--out", run.path, "--grace", str(grace)],
        cwd=tmp_path,
        stderr=subprocess.DEVNULL,
    )
    assert until(lambda: len(run.checkpoints()) == 2)
    before = run.checkpoints()[-1].name
    command.terminate()
    if grace:
        (tmp_path / "hurry").touch()
    assert command.wait() == 143
    assert (run.checkpoints()[-1].name > before) == (grace > 0)
    assert run.read_run()["status"] == "stopped"


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(
    ("cluster", "order"), [("--cluster processes", "TERM HUP"), ("--cluster.executor processes", "HUP HUP TERM")]
)
def test_a_run_reaches_its_next_checkpoint_in_a_shutdown(cluster: str, order: str, tmp_path: Path) -> None:
    """All processes get both signals, and the terminal is gone."""
    run = RunFolder(tmp_path / "run")
    (tmp_path / "mine.py").write_text(DAWDLING)
    argv = f"train --task mine.py:task --strategy local-sgd --workers 2 --epochs 1000 --batch-size 1 {cluster}".split()
    window, terminal = os.openpty()
    command = subprocess.Popen(
        [sys.executable, "-m", "manyhands", *argv, "--out", run.path, "--grace", str(PATIENCE)],
        cwd=tmp_path,
        env=os.environ | {"TERM": "dumb"},
        stdout=terminal,
        stderr=terminal,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),  # even if the tests run under nohup
    )
    os.close(terminal)
    assert until(lambda: len(run.checkpoints()) == 2)
    before, pids = run.checkpoints()[-1].name, [command.pid, *descendants(command.pid)]
    assert len(pids) > 1
    os.close(window)
    for name in order.split():
        for pid in pids:
            os.kill(pid, signal.Signals[f"SIG{name}"])
    (tmp_path / "hurry").touch()
    assert command.wait() == 143
    assert run.checkpoints()[-1].name > before
    assert run.read_run()["status"] == "stopped"
    assert until(lambda: not any(map(alive, pids)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
def test_an_interrupted_run_can_be_resumed_and_leaves_no_process(name: str, tmp_path: Path) -> None:
    number, folder = signal.Signals[name], tmp_path / "run"
    command = start(folder, is_fresh=number == signal.SIGINT)
    run = RunFolder(folder)
    assert until(lambda: len(run.read_history()) > 2), command.communicate()
    pids = family(command)
    assert len(pids) >= 2
    if number != signal.SIGKILL:
        if number == signal.SIGTERM:
            command.terminate()  # the launcher alone, as schedulers do
        else:
            os.killpg(command.pid, number)
        output, complaint = command.communicate()
        assert command.returncode == (143 if number == signal.SIGTERM else 130)
        assert output == ""
        assert complaint == f"manyhands: interrupted; continue with: manyhands train --resume {folder}\n"
        assert run.read_run()["status"] == "stopped"
    else:
        command.kill()  # the launcher alone, which cannot say good-bye
        command.communicate()
    assert until(lambda: not any(map(alive, pids)))
    completed = next(run.read_checkpoints())[0]["completed"]

    def stop(row: dict[str, Any]) -> None:
        if row["completed"] == completed + 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        lab.resume(folder, observer=stop)
    assert [row["completed"] for row in run.read_history()][: completed + 3] == list(range(completed + 3))
