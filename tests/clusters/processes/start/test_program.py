"""Real processes train what a program defines, wherever it was typed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import forked

pytestmark = pytest.mark.slow

DEFINITIONS = """\
from __future__ import annotations
import functools, multiprocessing, os, threading
from dataclasses import dataclass
import torch
from safetensors.torch import load_file
from manyhands import Processes, Simulated, Specification, Strategy, Task, register, train
from manyhands.utils.bounds import Share
from manyhands.utils.errors import UserError
from manyhands.updates.compression import COMPRESSIONS, Uncompressed

open("imports", "a").write("x")
multiprocessing.set_executable(os.environ["WORKERS_PYTHON"])

@functools.cache
def scale():
    return 0.5

class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) * scale()

@COMPRESSIONS.register("halved")
@dataclass(frozen=True)
class Halved(Uncompressed):
    share: Share = 0.5

@register("typed")
@dataclass(frozen=True, kw_only=True)
class Typed(Strategy):
    share: Share = 0.5

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.all_reduce(await node.gradient(batch)) * self.share * self.compression.share)

def run(out, cluster, power=2):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    loss = lambda outputs, targets: ((outputs - targets) ** power).mean(1)
    task = Task(model=lambda: Net(4, 4), train=(x, x), test=(x, x), loss=loss)
    specification = Specification(strategy=Typed(compression=Halved()), cluster=cluster, workers=2, epochs=2)
    return load_file(train(specification, task=task, out=out) / "model.safetensors")["weight"]

"""
COMPARE = 'torch.testing.assert_close(run("real", Processes(threads=1)), run("simulated", Simulated())); print("same")'


def python(folder: Path, *arguments: str, typed: str = "") -> str:
    interpreter = forked.python() if arguments else [sys.executable]  # a copy cannot read a program from its input
    variables = os.environ | {"WORKERS_PYTHON": forked.python()[0]}
    command = [*interpreter, *arguments]
    done = subprocess.run(command, input=typed, cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.parametrize("how", ["standard input", "file without a guard"])
def test_a_program_that_cannot_be_imported(how: str, tmp_path: Path) -> None:
    program = f"{DEFINITIONS}{COMPARE}\n"
    (tmp_path / "mine.py").write_text(program)
    arguments = {"standard input": [], "file without a guard": ["mine.py"]}[how]
    assert python(tmp_path, *arguments, typed=program) == "same\n"
    assert (tmp_path / "imports").read_text() == "x"


def test_a_guarded_program_may_use_what_cannot_be_sent_unless_only_its_guard_has_it(tmp_path: Path) -> None:
    program = DEFINITIONS.replace("    return 0.5", "    with LOCK:\n        return 0.5")
    program += f"""LOCK = threading.Lock()
if __name__ == "__main__":
    {COMPARE}
    class Locked(Net):
        lock = threading.Lock()
    x = torch.zeros(64, 4), torch.arange(64) % 4
    try:
        train(Specification(cluster=Processes()), task=Task(model=lambda: Locked(4, 4), train=x, test=x), out="locked")
    except UserError as error:
        print(error)
"""
    (tmp_path / "mine.py").write_text(program)
    same, refusal = python(tmp_path, "mine.py").splitlines()
    assert same == "same"
    assert refusal.startswith("Locked.lock, an object of type lock, cannot be sent to other processes")
    assert not (tmp_path / "locked").exists()
