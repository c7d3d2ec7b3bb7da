"""The lowered thresholds reach real workers and scripts."""

import subprocess
from functools import partial

import pytest
import torch

import forked
import thresholds
from manyhands import Processes, RunView, Specification, Task, train

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("lowered_thresholds", "native_kernels")
def test_real_workers_take_a_tiny_model_for_a_large_one(tmp_path):
    data = torch.eye(8), torch.arange(8) % 2
    task = Task(model=partial(torch.nn.Linear, 8, 2), train=data, test=data)
    specification = Specification(workers=2, epochs=1, batch_size=4, device="cpu", cluster=Processes(threads=1))
    assert RunView.read(train(specification, task=task, out=tmp_path)).record["kernels"]["chosen"] == "dense"


def test_a_script_gets_them_and_its_arguments(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("import sys\nfrom manyhands.updates.chunks import CHUNK\nprint(CHUNK, *sys.argv[1:])")
    printed = subprocess.check_output([*forked.python(), thresholds.__file__, script, "--lr"], text=True)
    assert printed.split() == ["64", "--lr"]
