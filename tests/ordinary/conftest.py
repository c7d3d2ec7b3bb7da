"""Ordinary PyTorch code, and what its own loop gives. Modules in this folder can be imported, also by processes."""

import math
import sys
from pathlib import Path

import cloudpickle
import pytest
import torch

from manyhands.learner.inspection import probe

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture(autouse=True)
def test_modules_are_sent_whole(request):
    """Other processes cannot import them under the names that pytest gives them."""
    cloudpickle.register_pickle_by_value(request.module)
    yield
    cloudpickle.unregister_pickle_by_value(request.module)


@pytest.fixture(autouse=True)
def every_task_is_profiled(request):
    """What the examination makes of ordinary code is the subject of most tests here."""
    if "one_task" not in request.fixturenames or request.node.get_closest_marker("far_side"):
        request.getfixturevalue("own_profiling")


@pytest.fixture
def one_task(request, monkeypatch):
    """For cases that train the same task in many ways. Their functions remember nothing, so they share examinations."""
    monkeypatch.setattr("shared_profiling.STATELESS", (request.module.__name__, "own_loop"))


@pytest.fixture(autouse=True)
def trials_are_short(request, monkeypatch):
    """Only a model that changes now and then needs the whole trial. Its test has the fixture ``whole_trial``."""
    if "whole_trial" not in request.fixturenames:
        monkeypatch.setattr(probe, "STEPS", 4)


@pytest.fixture
def whole_trial():
    """The trial of a model takes as many steps as it does for a user."""


@pytest.fixture(autouse=True)
def items_are_read_here(monkeypatch):
    """Whether another process reads them depends on how long that takes."""
    monkeypatch.setattr("manyhands.trainer.runtime.SLOW_RUN", math.inf)


@pytest.fixture
def unfused_plain_loop():
    """The test's own code also does without PyTorch's fused path. `test_attention` shows that a run needs no help."""
    torch.backends.mha.set_fastpath_enabled(False)
    yield
    torch.backends.mha.set_fastpath_enabled(True)


@pytest.fixture
def keras(monkeypatch, tmp_path_factory):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_TORCH_DEVICE", "cpu")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path_factory.getbasetemp()))
    monkeypatch.setattr(probe, "STEPS", 2)
    return pytest.importorskip("keras")
