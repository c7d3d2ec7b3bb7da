"""The comparison on made-up samples ignores rounding, and notices other outputs."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands import lab
from manyhands.learner.inspection.sketches import Sketch
from manyhands.plugins.sites import made_up
from manyhands.utils.observations import differences

pytestmark = pytest.mark.slow

RUN = mh.Specification(strategy="single", epochs=2, batch_size=8)
X = torch.arange(128.0).view(32, 4).sin()
DATA = X, (X[:, 0] > 0).long()
SETTINGS = {"scale": 1.0}


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, inputs):
        return SETTINGS["scale"] * super().forward(inputs)


def task(**parts):
    return mh.Task(**{"model": Net, "train": DATA, "test": DATA} | parts)


def source(task):
    return json.loads(json.dumps(made_up.observe(lab.prepare(RUN, task).task)))


def test_the_distance_of_sketches_estimates_that_of_their_tensors():
    torch.manual_seed(0)
    ratios = []
    for size in (1, 7, 1021, 5000, 300_000) * 4:
        tensor, change = torch.randn(size), torch.randn(size) * (torch.arange(size) % 97 == 0)
        first, second = Sketch.of([tensor]), Sketch.of([tensor + change])
        assert first.norm == pytest.approx(float(tensor.norm()), rel=1e-5)
        ratios.append(np.linalg.norm(np.subtract(first.values, second.values)) / float(change.norm()))
    assert 0.2 < min(ratios) < 1 < max(ratios) < 3


def test_other_outputs_and_another_loss_are_noticed(monkeypatch):
    before = source(task())
    assert differences(before, source(task(loss=nn.CrossEntropyLoss(label_smoothing=0.01)))) == ["the loss"]
    monkeypatch.setitem(SETTINGS, "scale", 1.001)
    assert "the outputs" in differences(before, source(task()))


# ---- rounding

MODELS = """
import json, sys, torch, manyhands as mh
from torch import nn
from manyhands import lab
from manyhands.plugins.sites.made_up import observe

torch.set_num_threads(int(sys.argv[1]))
torch.backends.mkldnn.enabled = sys.argv[1] == "1"
torch.set_float32_matmul_precision("highest" if sys.argv[1] == "1" else "medium")
numbers = torch.arange(16 * 3 * 16 * 16).square() % 251
images, tokens, labels = numbers.view(16, 3, 16, 16) / 251, numbers[:128].view(16, 8), torch.arange(16) % 4

def deep():
    blocks = [nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()) for _ in range(16)]
    return nn.Sequential(nn.Conv2d(3, 16, 3), *blocks, nn.MaxPool2d(7), nn.Flatten(), nn.Dropout(), nn.Linear(64, 4))

def attention():
    layers = [nn.TransformerEncoderLayer(32, 4, 64, batch_first=True) for _ in range(3)]
    return nn.Sequential(nn.Embedding(251, 32), *layers, nn.Flatten(), nn.Linear(256, 4))

def halved():
    return nn.Sequential(nn.Flatten(), nn.Linear(768, 64), nn.GELU(), nn.Linear(64, 4)).bfloat16()

found = {}
for model, inputs in ((deep, images), (attention, tokens), (halved, images)):
    task = mh.Task(model=model, train=(inputs, labels), test=(inputs, labels))
    found[model.__name__] = observe(lab.prepare(mh.Specification(strategy="single"), task).task)
print(json.dumps(found))
"""


def test_other_threads_and_instructions_change_nothing():
    def sources(threads, **variables):
        command = [sys.executable, "-c", MODELS, str(threads)]
        return json.loads(subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE).stdout)

    usual, other = sources(1), sources(3, ATEN_CPU_CAPABILITY="default", MKL_CBWR="COMPATIBLE")
    assert usual["deep"]["the outputs"] != other["deep"]["the outputs"]
    for name, before in usual.items():
        assert "the outputs" in before
        assert differences(before, other[name]) == [], name


def test_observations_that_only_one_run_has_are_no_difference():
    assert differences({"a": {"digest": "1"}, "b": {"digest": "1"}}, {"b": {"digest": "2"}, "c": {}}) == ["b"]
