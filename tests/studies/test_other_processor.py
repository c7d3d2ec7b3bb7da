"""A study of a deep network is kept on a processor that rounds differently, where an edit is still noticed."""

import json
import os
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

STUDY = """
import json, pathlib, sys, torch, manyhands as mh
import torch.nn.functional as F
from dataclasses import dataclass
from torch import nn
from manyhands.strategies import FedAvg

def deep():
    blocks = [nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()) for _ in range(12)]
    return nn.Sequential(nn.Conv2d(3, 16, 3), *blocks, nn.MaxPool2d(3), nn.Flatten(), nn.Dropout(), nn.Linear(64, 4))

@dataclass(frozen=True, kw_only=True)
class Ours(FedAvg):
    def local_loss(self, model, batch, local):
        scores = model(batch[0])
        return F.cross_entropy(scores, batch[1]) + penalty * scores.square().mean()

torch.manual_seed(0)
data = torch.randn(48, 3, 8, 8), torch.arange(48) % 4
task = mh.Task(model=deep, train=data, test=data, optimizer=lambda model: torch.optim.Adam(model.parameters(), 0.003))
runs = [mh.Specification(strategy=method, workers=2, rounds=2, batch_size=8) for method in ("fedopt", Ours())]
trained = []
for penalty in map(float, sys.argv[1:]):
    mh.compare(runs, task=task, out="study", jobs=1, quiet=True)
    trained.append(len(list(pathlib.Path("study").glob("*/run.json"))))
print(json.dumps(trained))
"""
OLD_PROCESSOR = {"ATEN_CPU_CAPABILITY": "default", "ONEDNN_MAX_CPU_ISA": "SSE41", "MKL_CBWR": "COMPATIBLE"}


@pytest.mark.skipif(platform.machine() not in ("x86_64", "AMD64"), reason="the variables choose instructions of x86")
def test_other_instructions_train_nothing_again(tmp_path):
    def study(penalties, variables):
        command = [sys.executable, "-c", STUDY, *map(str, penalties)]
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
        assert not done.returncode, done.stderr
        return json.loads(done.stdout), done.stderr

    assert study([0.1], {})[0] == [2]
    (first,) = tmp_path.glob("study/ours-*/run.json")
    trained, said = study([0.11, 0.1, 0.1001], OLD_PROCESSOR)
    assert trained == [3, 3, 4]  # the last is noticed because this processor's bits were stored
    assert "runs of ours" not in said

    (later,) = json.loads(first.with_name("recognised.json").read_text())["fingerprints"]
    assert later["rehearsal"]["exact"] != json.loads(first.read_text())["source"]["rehearsal"]["exact"]
