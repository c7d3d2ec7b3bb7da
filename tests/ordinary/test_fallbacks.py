"""A fast path that fails its trial costs no result, and hides no error."""

import json
import os
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import forked
from emulated_gpu import emulated_gpu
from manyhands import Simulated, Task
from manyhands.kernels import choice
from manyhands.learner import fallback
from manyhands.utils.errors import RunError
from own_loop import DATA, assert_same, own_loop, specify, trained

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("native_kernels")]


def small():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


def normed():
    return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 3))


def convolutional():
    layers = nn.Unflatten(1, (16, 2, 2)), nn.Conv2d(16, 16, 3, padding=1), nn.GELU(), nn.Flatten()
    return nn.Sequential(nn.Linear(6, 64), *layers, nn.Linear(64, 3))


DENSE = ["FEWEST_SHARED_FLOPS", "FEWEST_CALL_FLOPS", "FEWEST_LARGE_STEPS"]
GRAPH = {"device": "cuda", "cluster": Simulated(executor="threads")}
WORKERS, CLIENTS = {"cluster": Simulated(executor="cohorts")}, {"device": "cuda", "kernels": "torch"}
BREAKS = {
    "choice.takes_tokens": (small, [], {}),
    "choice.probe": (small, [], {}),
    "choice.batch_flops": (normed, [], {}),
    "learners.NativeLearner._prepare": (small, [], {}),
    "learners.NativeLearner._add": (small, [], {}),
    "learners.WinogradLearner._add": (convolutional, ["FEWEST_IMAGE_FLOPS"], {}),
    "choice.synchronize": (convolutional, ["FEWEST_IMAGE_FLOPS", "MOST_UNTIMED_THREADS"], {}),
    "dense.linear.multiply": (normed, DENSE, {}),
    "compiled.probe": (normed, ["FEWEST_STEPS"], {}),
    "compiled.CompiledGradient.__call__": (normed, [], {"kernels": "compiled"}),
    "learners.GraphLearner._prepare": (small, [], GRAPH),
    "cuda_graph.Recording.replay": (small, [], GRAPH),
    "batched.cohorts.probe": (small, [], WORKERS),
    "batched.many_workers.ManyWorkers._compute": (small, [], WORKERS),
    "batched.many_clients.ManyClients._kind": (small, [], CLIENTS),
    "batched.many_clients._shapes": (small, [], CLIENTS),
}
"""by the function that fails: a model, the thresholds that must be 0, and the options that lead a run there"""


def record_despite(error, function, monkeypatch, folder):
    """What ``run.json`` says about the fast paths of a run that gives the weights of a plain loop."""

    def fail(*_, **__):
        raise error

    model, thresholds, options = BREAKS[function]
    task = Task(model=model, **DATA)
    wanted = own_loop(specify("fedavg"), task, model)
    monkeypatch.setattr(f"manyhands.kernels.{function}", fail)
    for name in thresholds:
        monkeypatch.setattr(choice, name, 0)
    with emulated_gpu() if "device" in options else nullcontext():
        assert_same(trained(specify("fedavg", **options), task, folder), wanted)
    record = json.loads((folder / "run.json").read_text())
    assert record["kernels"]["chosen"] in ("torch", "channels-last")
    return record["kernels"]["why"] + record["executor"]["why"]


@pytest.mark.parametrize("function", BREAKS)
def test_pytorch_takes_over_and_the_record_says_why(function, monkeypatch, tmp_path):
    monkeypatch.setenv(fallback.LOG, str(log := tmp_path / "log"))
    assert "AttributeError: a bug" in record_despite(AttributeError("a bug"), function, monkeypatch, tmp_path / "run")
    assert "Traceback" in log.read_text()


@pytest.mark.parametrize(
    "function", ["learners.GraphLearner._prepare", "cuda_graph.Recording.replay", "batched.many_clients._shapes"]
)
def test_and_so_if_only_the_fast_path_lacks_memory(function, monkeypatch, tmp_path):
    assert "memory" in record_despite(torch.OutOfMemoryError(), function, monkeypatch, tmp_path)


@pytest.mark.fails_a_trial
def test_an_error_in_the_users_code_appears_as_that_error(tmp_path):
    def loss(outputs, targets):
        if len(targets) == 3:  # the last batch of a client, which the profiling does not try
            raise ValueError("not three")
        return F.cross_entropy(outputs, targets)

    with pytest.raises(RunError, match=r"fails in its step 3.*ValueError: not three \(.*test_fallbacks.py, line"):
        trained(specify("fedavg", batch_size=7), Task(model=small, loss=loss, **DATA), tmp_path)


HIDING_TEST = """
import subprocess, sys

def test_with_a_subprocess():
    subprocess.run([sys.executable, "-c", "from manyhands.learner.fallback import trying\\nwith trying(): 1 / 0"])

def test_after_it():
    pass
"""


def test_a_failed_trial_in_a_subprocess_fails_its_test(monkeypatch, tmp_path):
    (tmp_path / "test_hiding.py").write_text(HIDING_TEST)
    monkeypatch.setenv("PYTHONPATH", str(Path(forked.__file__).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [*forked.python(), "-m", "pytest", "-p", "failed_trials"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert "a fast path has failed its trial: ZeroDivisionError" in printed
    assert "1 failed, 1 passed" in printed
