"""What it costs to recognise runs, in seconds of processor time.

    python benchmarks/rehearsal.py [study] [resnet] [first]

``study`` repeats a finished study of five methods with three seeds, on a model of yours. ``resnet`` takes both
rehearsals of ResNet-18 with a method of yours; it needs CIFAR-10. ``first`` is the README's first command. To compare
with another release, put that on ``PYTHONPATH``, and skip ``resnet``.
"""

import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, replace

import torch
from torch import nn

import manyhands as mh
from manyhands.strategies import FedAvg


@dataclass(frozen=True, kw_only=True)
class Momentum(FedAvg):
    def update(self, node, mean, clients):
        self.apply(node, node.kept("velocity", torch.zeros_like(mean[0])).mul_(0.5).add_(mean[0]))


def network() -> nn.Module:
    blocks = [nn.Sequential(nn.Conv2d(*channels, 5), nn.ReLU(), nn.MaxPool2d(2)) for channels in ((1, 6), (6, 16))]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 10))


def study(folder: str) -> float:
    built_in = mh.load_task("mnist-mini/lenet5")
    task = mh.Task(model=network, train=built_in.train.first(320), test=built_in.test.first(100))
    setting = mh.Specification(strategy="fedavg", workers=10, rounds=5)
    runs = [replace(setting, strategy=method) for method in ("fedavg", "fedprox", "scaffold", "feddyn", Momentum())]
    for _ in range(2):
        start = time.process_time()
        mh.compare(runs, task=task, seeds=[0, 1, 2], out=folder, jobs=1, quiet=True)
    return time.process_time() - start


def resnet(folder: str) -> float:
    from manyhands.lab import prepare
    from manyhands.trainer.recognition.fingerprint import Fingerprint

    run = mh.Specification(task="cifar10/resnet18", strategy=Momentum(fraction=0.1), workers=100, rounds=500)
    fingerprint = Fingerprint(prepare(run))
    start = time.process_time()
    assert "exact" in fingerprint.rehearsal
    return time.process_time() - start


def first(folder: str) -> float:
    before = os.times()
    subprocess.run([sys.executable, "-m", "manyhands", "compare"], cwd=folder, check=True, capture_output=True)
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system


if __name__ == "__main__":
    for measure in (study, resnet, first):
        if measure.__name__ in sys.argv or len(sys.argv) == 1:
            with tempfile.TemporaryDirectory() as scratch:
                print(f"{measure.__name__}: {measure(scratch):.1f} s")
