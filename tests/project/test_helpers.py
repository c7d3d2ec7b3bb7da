"""The helpers that save time in other tests hide no difference."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import forked
from manyhands import Task
from manyhands.learner.inspection import probe
from manyhands.learner.inspection.model_factory import model_factory_of
from manyhands.tasks.registry import load_task
from shared_profiling import SharedProfiling
from waiting import until

PROGRAM = """
import os, sys
print(__name__, sys.argv[1:], sys.path[0], os.getcwd(), os.environ["WORD"], input(), "manyhands" in sys.modules)
print("complaint", file=sys.stderr)
sys.exit(3)
"""


@pytest.mark.slow
def test_only_equal_tasks_share_an_examination(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = SharedProfiling()
    built_in = load_task("mnist-mini/logistic")

    def task_of(labels: torch.Tensor, model: object = built_in.model) -> Task:
        samples = torch.zeros(4, 1, 28, 28), labels
        return Task(model=model, train=samples, test=samples)

    def profiled(task: Task, batch_size: int = 2) -> Task:
        factory = model_factory_of(task)
        return shared(factory.task, factory, batch_size=batch_size)

    labels = torch.arange(4)
    first = profiled(task_of(labels))
    assert profiled(task_of(torch.arange(4))) is first
    assert first.train.digest  # each run asks for it, and the samples remember it
    assert profiled(task_of(torch.arange(4))) is first
    assert profiled(task_of(torch.arange(4).flip(0))) is not first
    assert profiled(task_of(torch.arange(4)), batch_size=3) is not first

    with_own_code = task_of(torch.arange(4), lambda: built_in.model())
    assert profiled(with_own_code) is not profiled(with_own_code)

    labels[0] = 1
    second = profiled(task_of(torch.arange(4)))
    assert second is not first
    monkeypatch.setattr(probe, "STEPS", probe.STEPS + 1)
    assert profiled(task_of(torch.arange(4))) is not second


@pytest.mark.slow
@pytest.mark.parametrize("program", [["mine.py"], ["-m", "mine"], ["-c", PROGRAM]], ids=["file", "module", "code"])
def test_a_forked_program_ends_as_in_a_new_interpreter(program: list[str], tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(PROGRAM)
    given = {"cwd": tmp_path, "env": os.environ | {"WORD": "set"}, "input": b"typed\n", "capture_output": True}
    new = subprocess.run([sys.executable, *program, "--flag"], **given)
    copy = subprocess.run([*forked.python_without_manyhands(), *program, "--flag"], **given)
    assert (copy.returncode, copy.stdout, copy.stderr) == (3, new.stdout, new.stderr)


@pytest.mark.slow
def test_a_forked_program_ends_when_it_is_killed() -> None:
    command = [*forked.python(), "-c", "import threading; print(flush=True); threading.Event().wait()"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.kill()
        assert process.stdout.read() == b""


@pytest.mark.slow
@pytest.mark.linux
def test_a_forked_program_gets_signals_and_ends_by_them() -> None:
    code = "import signal; signal.signal(signal.SIGUSR1, lambda *_: print('got it'))\nwhile not print(): signal.pause()"
    with subprocess.Popen([*forked.python(), "-u", "-c", code], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert until(lambda: forked.program_of(process).status() == "sleeping")
        process.send_signal(signal.SIGUSR1)
        assert process.stdout.readline() == b"got it\n"
        process.terminate()
        assert process.wait() == -signal.SIGTERM


@pytest.mark.slow
def test_forked_programs_draw_different_numbers() -> None:
    code = "import random, numpy, torch; print(random.random(), numpy.random.rand(), torch.rand(1, dtype=float).item())"
    first, second = (subprocess.check_output([*forked.python(), "-c", code]).split() for _ in range(2))
    assert len({*first, *second}) == 6
