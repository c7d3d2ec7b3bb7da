"""A day of edits, in files and in a notebook: each repeated study equals a fresh one, and harmless edits train nothing.

A seed chooses the order of the edits, and when Python is restarted with another ``PYTHONHASHSEED``.
"""

import json
import random
import runpy
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import patch

import pytest

pytestmark = pytest.mark.slow

PARTS = {
    "settings": """
import os
import numpy as np
import torch
import torch.nn.functional as F
from dataclasses import dataclass
from torch import nn
import manyhands as mh
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Partition
CFG = {"hidden": 8, "pull": 0.1, "plots": 3}
VERBOSE = False
os.environ["SERVER_RATE"] = "1.0"
criterion = nn.CrossEntropyLoss()
""",
    "net": """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(6, CFG["hidden"]), nn.Linear(CFG["hidden"], 3)

    def forward(self, inputs):
        hidden = F.dropout(self.body(inputs).relu(), 0.1, self.training)
        return self.head(hidden)

def loss(outputs, targets):
    return F.cross_entropy(outputs, targets, label_smoothing=0.0)

def margin(outputs, targets):
    return outputs.max(1).values.mean()
""",
    "method": """
@dataclass(frozen=True, kw_only=True)
class Ours(FedAvg):
    momentum: float = 0.5

    def local_loss(self, model, batch, local):
        scores = model(batch[0])
        return criterion(scores, batch[1]) + CFG.get("pull") * scores.square().mean()

    def update(self, node, mean, clients):
        if VERBOSE:
            print(clients)
        velocity = node.kept("velocity", torch.zeros_like(mean[0])).mul_(self.momentum).add_(mean[0])
        self.apply(node, velocity, float(os.environ["SERVER_RATE"]))

class Stripes(Partition):
    def _owners(self, targets, workers, rng):
        return np.arange(len(targets)) // 1 % workers
""",
    "samples": """
x = torch.arange(120 * 6).square().remainder(97).view(120, 6) / 48 - 1
y = x[:, :3].argmax(1)
""",
    "main": """
import json, pathlib
import manyhands.studies.comparison
manyhands.studies.comparison.write_page = lambda contents, path: path  # most of the time of so small a study
task = mh.Task(model=Net, train=(x[:90], y[:90]), test=(x[90:], y[90:]), loss=loss, metrics={"margin": margin})
common = dict(workers=3, rounds=2, batch_size=16, lr=0.3, partition=Stripes())
runs = [mh.Specification(strategy=method, **common) for method in ("fedavg", Ours())]
shown = {}
for out in json.loads(pathlib.Path("outs.json").read_text()):
    study = mh.compare(runs, task=task, out=out, jobs=1, quiet=True)
    shown[out] = [(run.strategy, run.history[-1]["test_loss"], run.history[-1]["test_margin"]) for run in study.runs]
pathlib.Path("shown.json").write_text(json.dumps(shown))
""",
}
REAL = {
    "activation": (".relu()", ".tanh()", 2),
    "width": ('"hidden": 8', '"hidden": 9', 2),
    "dropout": ("0.1, self.training", "0.11, self.training", 2),
    "loss": ("label_smoothing=0.0", "label_smoothing=0.01", 2),
    "metric": (".values.mean()", ".values.median()", 2),
    "loss in a global": ("CrossEntropyLoss()", "CrossEntropyLoss(label_smoothing=0.05)", 1),
    "fourth digit of a setting": ('"pull": 0.1', '"pull": 0.1001', 1),
    "environment variable": ('"1.0"', '"0.9"', 1),
    "server's momentum": (".add_(mean[0])", ".add_(mean[0], alpha=0.99)", 1),
    "partition": ("// 1 %", "// 2 %", 2),
    "one label": ("argmax(1)\n", "argmax(1)\ny[77] = (y[77] + 1) % 3\n", 2),
    "inputs": ("/ 48", "/ 47", 2),
}
"""the text before and after each edit, and the number of runs that it concerns"""
HARMLESS = {
    "another setting": ('"plots": 3', '"plots": 4'),
    "logging flag": ("VERBOSE = False", "VERBOSE = True"),
    "type hints": ("forward(self, inputs)", "forward(self, inputs: torch.Tensor)"),
    "renamed layer": ("self.body", "self.trunk"),
    "renamed model": ("Net", "Classifier"),
    "unused method": ("    def forward", "    def features(self, inputs):\n        return inputs\n\n    def forward"),
    "assertion": ("        return criterion", "        assert scores.ndim == 2\n        return criterion"),
    "renamed method": ("Ours", "FedBest"),
    "renamed partition": ("Stripes", "Bands"),
    "new option": ("    momentum: float", "    clips: bool = False\n    momentum: float"),
    "name of the task": ("mh.Task(", 'mh.Task(name="paper", '),
    "device": ("dict(workers", 'dict(device="cpu", workers'),
    "target": ("quiet=True", "quiet=True, target=0.5"),
}


class Files:
    """Each part is a module that imports those before it. Between restarts, they run in this process."""

    def __init__(self, folder):
        self._folder = folder

    def run(self, parts, restarts):
        imports = ""
        for name, text in parts.items():
            (self._folder / f"day_{name}.py").write_text(imports + text)
            imports += f"from day_{name} import *\n"
        if restarts:
            subprocess.run([sys.executable, "-B", "day_main.py"], check=True)
            return
        try:
            with patch("manyhands.studies.comparison.write_page"):  # to put back what the program replaces
                runpy.run_path("day_main.py", run_name="__main__")
        finally:
            for name in parts:
                sys.modules.pop(f"day_{name}", None)


class Notebook:
    """Each part is a cell. Only those that were edited run again, and then the last."""

    def __init__(self, folder):
        self._folder, self._cells, self.kernels = folder, {}, ExitStack()

    def run(self, parts, restarts):
        from jupyter_kernel import started

        if restarts or not self._cells:
            self.kernels.close()
            self._kernel, self._cells = self.kernels.enter_context(started(self._folder)), {}
        for name, text in parts.items():
            if name == "main" or self._cells.get(name) != text:
                assert not self._kernel.run(text).error
        self._cells = dict(parts)


@pytest.fixture(params=[Files, pytest.param(Notebook, marks=pytest.mark.needs("ipykernel"))])
def place(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("SERVER_RATE", "")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    with getattr(place := request.param(tmp_path), "kernels", ExitStack()):
        yield place


def test_a_day_of_edits(place, tmp_path, monkeypatch):
    chance, parts = random.Random(type(place).__name__), dict(PARTS)
    edits = chance.sample([*REAL, *HARMLESS], len(REAL) + len(HARMLESS))
    restarts = chance.sample([edit for edit in edits if edit in HARMLESS], 2)

    def study(*outs, restarts=False):
        (tmp_path / "outs.json").write_text(json.dumps(outs))
        monkeypatch.setenv("PYTHONHASHSEED", str(chance.randrange(1, 1000)))
        place.run(parts, restarts)
        return json.loads((tmp_path / "shown.json").read_text()), len(list(tmp_path.glob("study/*/run.json")))

    shown, trained = study("study")
    for number, edit in enumerate(edits):
        old, new, *concerned = REAL.get(edit) or HARMLESS[edit]
        assert any(old in text for text in parts.values()), edit
        parts = {name: text.replace(old, new) for name, text in parts.items()}
        before, trained_before = [row[1:] for row in shown["study"]], trained
        if concerned:
            shown, trained = study("study", f"fresh-{number}")
            assert shown["study"] == shown[f"fresh-{number}"], edit
        else:
            shown, trained = study("study", restarts=edit in restarts)
        assert trained - trained_before == sum(concerned), edit
        assert ([row[1:] for row in shown["study"]] != before) == bool(concerned), edit
    assert [row[0] for row in shown["study"]] == ["fedavg", "fed-best"]
