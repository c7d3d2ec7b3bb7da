"""The trainer tells a callback of each phase, and a new run needs no plug-in."""

import inspect
import subprocess
import sys
import traceback
from pathlib import Path

import pytest
import torch
from torch import nn

import manyhands
from manyhands import Callback, Processes, Simulated, Specification, Task, UserError, lab

SAMPLES = torch.linspace(-1, 1, 256).view(64, 4), torch.arange(64) % 2
TASK = Task(model=lambda: nn.Linear(4, 2), train=SAMPLES, test=SAMPLES)

SMALL_RUN = """
import sys, torch, manyhands as mh

samples = torch.randn(64, 4), torch.arange(64) % 2
model = lambda: torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2))
loaded_by_name = "manyhands.plugins.", "manyhands.kernels"
for kernels in ("torch", "auto"):
    run = mh.Specification(workers=2, epochs=1, batch_size=8, kernels=kernels)
    mh.train(run, task=mh.Task(model=model, train=samples, test=samples), out=kernels, quiet=True)
    print(*sorted({name.split(".")[1] for name in sys.modules if name.startswith(loaded_by_name)}))
print(*sorted({name.split(".")[1] for name in sys.modules if name.startswith("manyhands.")}))
"""


def specify(**options):
    return Specification(workers=2, epochs=2, batch_size=8, device="cpu", **options)


class Events(Callback):
    def __init__(self, stop_after=None):
        self.seen, self.stop_after = [], stop_after

    def on_start(self, record, *, resumed):
        self.seen.append(("start", record["status"], resumed))

    def on_train_begin(self, record, progress):
        self.seen.append(("train", record["device"]["chosen"]))

    def on_evaluation(self, row):
        self.seen.append(row["completed"])
        if row["completed"] == self.stop_after:
            raise KeyboardInterrupt


@pytest.mark.fast_cases("simulated")
@pytest.mark.parametrize("cluster", [Simulated(), Processes(threads=1)], ids=["simulated", "processes"])
def test_a_callback_hears_of_each_phase_in_order(cluster, tmp_path):
    events = Events()
    lab.train(specify(cluster=cluster), task=TASK, out=tmp_path, observer=events)
    assert events.seen == [("start", "running", False), ("train", "cpu"), 0, 1, 2]


@pytest.mark.slow
def test_a_callback_hears_that_a_run_resumes_and_nothing_of_a_finished_one(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        lab.train(specify(), task=TASK, out=tmp_path, observer=Events(stop_after=2))
    resumed, finished = Events(), Events()
    lab.resume(tmp_path, task=TASK, observer=resumed)
    lab.resume(tmp_path, task=TASK, observer=finished)
    assert resumed.seen == [("start", "running", True), ("train", "cpu"), 2]
    assert finished.seen == []


def test_a_callback_that_fails_at_the_start_does_not_leave_the_run_running(tmp_path):
    class Failing(Callback):
        def on_start(self, record, *, resumed):
            raise ConnectionError("no tracker")

    with pytest.raises(ConnectionError):
        lab.train(specify(), task=TASK, out=tmp_path, observer=Failing())
    assert manyhands.RunView.read(tmp_path).status == "failed"


def test_an_object_that_is_no_callback_gets_only_the_rows(tmp_path):
    class Observer(list):
        def __call__(self, row):
            self.append(row["completed"])

        def start(self):
            self.append("a method of its own")

    observer = Observer()  # an empty list is false, and must be called all the same
    lab.train(specify(), task=TASK, out=tmp_path, observer=observer)
    assert observer == [row["completed"] for row in manyhands.RunView.read(tmp_path).history]


def test_train_is_the_first_frame_of_its_traceback_and_has_its_real_signature():
    with pytest.raises(UserError) as raised:
        manyhands.train(specify(samples=1000), task=TASK)
    _, first, *_ = traceback.extract_tb(raised.tb)
    assert (Path(first.filename).name, first.name) == ("lab.py", "train")
    kinds = {parameter.kind for parameter in inspect.signature(manyhands.train).parameters.values()}
    assert inspect.Parameter.VAR_KEYWORD not in kinds


@pytest.mark.slow
def test_a_small_run_loads_no_plugin_but_its_kernels(tmp_path):
    done = subprocess.run([sys.executable, "-c", SMALL_RUN], cwd=tmp_path, capture_output=True, text=True, check=True)
    with_torch, with_kernels, parts = (line.split() for line in done.stdout.split("\n")[:3])
    assert (with_torch, with_kernels) == ([], ["kernels"])
    assert {*parts}.isdisjoint({"advice", "cli", "scripts", "report", "studies"})
