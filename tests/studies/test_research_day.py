"""A day of edits, in files and in a notebook: each repeated study equals a fresh one; few harmless edits train again.

A seed chooses the order of the edits, and when Python is restarted. The first restart gives a copy from `forked`, and
the second a new interpreter with other hashes of strings.
"""

import json
import random
import re
import runpy
import shutil
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import patch

import pytest

import forked

pytestmark = pytest.mark.slow

PARTS = {
    "settings": """
import logging, os
import numpy as np
import torch
import torch.nn.functional as F
from dataclasses import dataclass
from torch import nn
import manyhands as mh
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Partition
CFG = {"hidden": 8, "pull": 0.1, "plots": 3, "seeds": [0]}
VERBOSE, CALLS = False, []
os.environ["SERVER_RATE"] = "1.0"
criterion = nn.CrossEntropyLoss()
log = logging.getLogger("day")
public = torch.utils.data.DataLoader(range(9), shuffle=True, generator=torch.Generator())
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
        CALLS.append(node.round_number)
        log.debug("round %d", node.round_number)
        late = 0.25 if node.round_number >= 2 else 1 + (float(next(iter(public))) + len(CALLS)) / 100
        self.apply(node, velocity, late * float(os.environ["SERVER_RATE"]))
        torch.save(node.weights, "server.pt")

class Stripes(Partition):
    def _owners(self, targets, workers, rng):
        return np.arange(len(targets)) // 1 % workers
""",
    "samples": """
x = torch.arange(120 * 6).square().remainder(97).view(120, 6) / 48 - 1
y = x[:, :3].argmax(1)

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, row):
        with open(f"shifts/{row}") as file:
            return x[row] + float(file.read()), y[row]
""",
    "main": """
import json, pathlib
import manyhands.clusters.simulated.simulation, manyhands.studies.comparison
manyhands.clusters.simulated.simulation.write_operations = lambda *_: None
manyhands.studies.comparison.write_page = lambda contents, path: path  # most of the time of so small a study
task = mh.Task(model=Net, train=Rows(), test=(x[90:], y[90:]), loss=loss, metrics={"margin": margin})
common = dict(workers=2, rounds=4, evaluate_every=4, batch_size=24, lr=0.3, partition=Stripes())
runs = [mh.Specification(strategy=method, **common) for method in ("fedavg", Ours())]
shown = {}
for out in json.loads(pathlib.Path("outs.json").read_text()):
    CALLS.clear(), public.generator.manual_seed(0)
    for repetition in range(2 if out == "study" else 1):  # the second finds both as the training has left them
        study = mh.compare(runs, task=task, out=out, seeds=CFG["seeds"], jobs=1, quiet=True)
    first = [run for run in study.runs if run.seed == 0]
    shown[out] = [(run.strategy, run.history[-1]["test_loss"], run.history[-1]["test_margin"]) for run in first]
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
    "one label": ("argmax(1)\n", "argmax(1)\ny[37] = (y[37] + 1) % 3\n", 2),
    "inputs": ("/ 48", "/ 47", 2),
    "late factor": ("0.25 if", "0.5 if", 1),
    "late round": (">= 2", ">= 3", 1),
    "public data": ("range(9)", "range(10)", 1),
    "file of the Dataset": ("shifts/44", "0.5", 2),
}
"""the text before and after each edit, and the number of runs that it concerns"""
HARMLESS = {
    "another setting": ('"plots": 3', '"plots": 4'),
    "new setting": ('{"hidden"', '{"title": "day", "hidden"'),
    "logging flag": ("= False, []", "= True, []"),
    "another logger": ('getLogger("day")', 'getLogger("night")'),
    "level of the logger": ("\nlog = ", "\nlogging.getLogger('day').setLevel(logging.ERROR)\nlog = "),
    "new print": ("        log.debug", "        print(len(clients))\n        log.debug"),
    "assertion": ("        return criterion", "        assert len(batch) == 2\n        return criterion"),
    "new option": ("    momentum: ", "    clips: bool = False\n    momentum: "),
    "unused method": ("    def forward", "    def features(self, tensor):\n        return tensor\n\n    def forward"),
    "unused function": ("\ndef margin(", "\ndef plot(): ...\n\ndef margin("),
    "unused class": ("@dataclass(", "class Idea(FedAvg): ...\n\n@dataclass("),
    "unused import": ("import torch\n", "import math, torch\n"),
    "unused variable": ("\nx = ", "\nlabels = torch.arange(3)\nx = "),
    "hint of a parameter": ("forward(self, inputs)", "forward(self, inputs: torch.Tensor)"),
    "hint of a result": ("__len__(self)", "__len__(self) -> int"),
    "hint of an option": (": float = 0.5", ': "float" = 0.5'),
    "hint of a variable": ("late = ", "late: float = "),
    "comment in the model": ("super().__init__()", "super().__init__()  # first"),
    "comment in the method": ("        if VERBOSE:", "        # for the log\n        if VERBOSE:"),
    "empty lines": ("import logging, os", "\n\nimport logging, os"),
    "line break": (".mul_(", ".mul_(\n            "),
    "quotes": ('"velocity"', "'velocity'"),
    "form of a number": ("/ 100", "/ 1_00"),
    "docstring of the model": ("(nn.Module):", '(nn.Module):\n    """Two layers."""'),
    "docstring of the method": ("(FedAvg):\n", '(FedAvg):\n    """With momentum."""\n'),
    "docstring of a function": ("mean, clients):", 'mean, clients):\n        """On the server."""'),
    "docstring of the Dataset": ("data.Dataset):", 'data.Dataset):\n    """From files."""'),
    "renamed local variable": ("scores", "logits"),
    "renamed parameter": ("outputs", "predictions"),
    "renamed setting": ("CFG", "CONFIG"),
    "renamed global object": ("public", "shared"),
    "renamed list": ("CALLS", "ROUNDS"),
    "renamed layer": ("self.body", "self.trunk"),
    "renamed model": ("Net", "Classifier"),
    "renamed method": ("Ours", "FedBest"),
    "renamed partition": ("Stripes", "Bands"),
    "renamed Dataset": ("Rows", "Shifted"),
    "renamed library": ("np", "numpy_"),
    "name of the task": ("mh.Task(", 'mh.Task(name="paper", '),
    "name of the study": ("jobs=1", 'jobs=1, name="Day"'),
    "device": ("dict(workers", 'dict(device="cpu", workers'),
    "target": ("quiet=True", "quiet=True, target=0.5"),
    "print after the study": ("    first = ", "    print(study.folder)\n    first = "),
    "model that is tried": ("\ncommon = ", "\ntask.model()(x)\ncommon = "),
    "file that is saved again": ("shifts/45", "0.0"),
    "notes beside the data": ("shifts/notes.txt", "to do"),
    "deleted result": ("server.pt", ""),
    "repetition": ("shown = {}", "shown = {}"),
}
TRAIN_AGAIN = {"logging flag", "new print", "assertion", "new option", "unused method", "renamed layer"}
"""Only running the code could show that these are harmless"""
FILES = {"file of the Dataset", "file that is saved again", "notes beside the data", "deleted result"}
"""the edits that give a file and its new text"""
AT_ONCE = 7
"""edits between two studies, if none of them may train anything"""


class Files:
    """Each part is a module that imports those before it. Between restarts, they run in this process."""

    edits = (*REAL, *HARMLESS)

    def __init__(self, folder):
        self._folder = folder

    def run(self, parts, restarts, is_fresh):
        imports = ""
        for name, text in parts.items():
            (self._folder / f"day_{name}.py").write_text(imports + text)
            imports += f"from day_{name} import *\n"
        if restarts:
            subprocess.run([*([sys.executable] if is_fresh else forked.python()), "day_main.py"], check=True)
            shutil.rmtree("__pycache__", ignore_errors=True)  # it could hide an edit within the same second
            return
        try:
            with patch("manyhands.studies.comparison.write_page"):  # conftest.py puts back the other replacement
                runpy.run_path("day_main.py", run_name="__main__")
        finally:
            for name in parts:
                sys.modules.pop(f"day_{name}", None)


class Notebook:
    """Each part is a cell. Only those that were edited run again, and then the last."""

    edits = (
        *("activation", "width", "loss in a global", "late factor", "partition", "one label", "public data"),
        *("another setting", "logging flag", "new option", "unused class", "unused import", "empty lines"),
        *("comment in the method", "docstring of the model", "renamed global object", "renamed list"),
        *("renamed model", "renamed method", "renamed Dataset", "model that is tried", "repetition"),
    )
    """one or two of each kind, and in each cell"""

    def __init__(self, folder):
        self._folder, self._cells, self.kernels = folder, {}, ExitStack()

    def run(self, parts, restarts, is_fresh):
        from jupyter_kernel import started

        if restarts or not self._cells:
            self.kernels.close()
            self._kernel, self._cells = self.kernels.enter_context(started(self._folder, is_fresh=is_fresh)), {}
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


def edited(parts, edit, folder):
    old, new, *_ = REAL.get(edit) or HARMLESS[edit]
    if edit in FILES:
        (folder / old).write_text(new)
        return parts
    pattern = rf"\b{old}\b" if old.isidentifier() else re.escape(old)
    assert any(re.search(pattern, text) for text in parts.values()), edit
    return {name: re.sub(pattern, new, text) for name, text in parts.items()}


def steps_of(edits, chance):
    """Return lists of edits, each of which is followed by a study. An edit that trains again is alone in its list."""
    alone = [edit for edit in edits if edit in REAL or edit in TRAIN_AGAIN]
    others = [edit for edit in chance.sample(edits, len(edits)) if edit not in alone]
    steps = [[edit] for edit in alone] + [others[first : first + AT_ONCE] for first in range(0, len(others), AT_ONCE)]
    return chance.sample(steps, len(steps))


def test_a_day_of_edits(place, tmp_path, monkeypatch):
    chance, parts = random.Random(type(place).__name__), dict(PARTS)
    steps = steps_of(place.edits, chance)
    with_restart = chance.choice([step for step in steps if len(step) > 1])

    def study(*outs, restarts=False, is_fresh=False):
        (tmp_path / "outs.json").write_text(json.dumps(outs))
        monkeypatch.setenv("PYTHONHASHSEED", str(chance.randrange(1, 1000)))
        place.run(parts, restarts, is_fresh)
        return json.loads((tmp_path / "shown.json").read_text()), len(list(tmp_path.glob("study/*/run.json")))

    (tmp_path / "shifts").mkdir()
    for row in range(48):
        (tmp_path / "shifts" / str(row)).write_text("0.0")
    shown, trained = study("study")
    for number, step in enumerate(steps):
        for edit in step:
            parts = edited(parts, edit, tmp_path)
        before, trained_before = [row[1:] for row in shown["study"]], trained
        if edit in REAL:
            shown, trained = study("study", f"fresh-{number}")
            assert shown["study"] == shown[f"fresh-{number}"], step
            assert trained - trained_before == REAL[edit][2], step
        else:
            shown, trained = study("study", restarts=step is with_restart)
            assert (trained > trained_before) == (edit in TRAIN_AGAIN), step
        assert ([row[1:] for row in shown["study"]] != before) == (edit in REAL), step
    assert [row[0] for row in shown["study"]] == ["fedavg", "fed-best"]
    assert len(TRAIN_AGAIN) <= len(HARMLESS) / 8

    parts = {name: text.replace('"seeds": [0]', '"seeds": [0, 1]') for name, text in parts.items()}
    assert study("study")[1] == trained + 2 == study("study", restarts=True, is_fresh=True)[1]
