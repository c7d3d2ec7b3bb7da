"""After any edit, a repeated study equals a fresh one. After a harmless one, it keeps its runs.

A seed chooses for each edit the kind of task, and the way by which the edited value reaches the code.
"""

import ast
import json
import random
import re
import runpy
import sys
from dataclasses import dataclass

import pytest

pytestmark = pytest.mark.slow

NET = """
import torch
import torch.nn.functional as F
from torch import nn

import settings


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(context, inputs):
        return inputs.view_as(inputs)

    @staticmethod
    def backward(context, gradient):
        return gradient * <backward>


class Net(nn.Module):
    def __init__(self, outputs, embeds):
        super().__init__()
        self.rank = <rank>
        self.embedding = nn.EmbeddingBag(20, 6) if embeds else nn.Identity()
        self.first, self.norm, self.last = nn.Linear(6, 12), nn.BatchNorm1d(12), nn.Linear(12, outputs)
        self.down, self.up = nn.Parameter(torch.randn(6, self.rank)), nn.Parameter(torch.zeros(self.rank, 12))
        nn.init.normal_(self.last.weight, std=0.3)
        self.first.requires_grad_(not <freezes>)
        self.norm.requires_grad_(False)

    def forward(self, inputs):
        inputs = self.embedding(inputs)
        hidden = self.norm(self.first(inputs) + inputs @ self.down @ self.up)
        hidden = F.dropout(getattr(F, <activation>)(Reversed.apply(hidden)), 0.1, self.training)
        return self.last(hidden) / (1.0 if self.training else <test_temperature>)
"""
DATA = """
import random

import numpy as np
import torch

import settings

noise = np.random.default_rng(0)


class Mine(torch.utils.data.Dataset):
    def __init__(self, inputs, targets, is_training):
        self.inputs, self.targets, self.is_training = inputs, targets, is_training
        self.generator = random.Random(0)

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, row):
        inputs = self.inputs[row] * <scale>
        if self.is_training and <has_generators>:
            inputs = inputs + <own_noise> * self.generator.random() + <global_noise> * noise.normal()
        return inputs, self.targets[row]


def padded(items):
    tokens = torch.nn.utils.rnn.pad_sequence([tokens for tokens, _ in items], True, <padding>)
    return tokens, torch.tensor([label for _, label in items])
"""
MAIN = """
import functools

import torch
import torch.nn.functional as F

import manyhands as mh
import settings
from data import Mine, padded
from net import Net

if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(96, 6)
    y = (x[:, 0] * x[:, 1] > 0).long()
    parts = dict(model=functools.partial(Net, 2, False), train=(x[:64], y[:64]), test=(x[64:], y[64:]))
    parts["loss"] = lambda outputs, targets: F.cross_entropy(outputs, targets, label_smoothing=<smoothing>)
    parts["metrics"] = {"error": lambda outputs, targets: (outputs[:, 0] - targets).abs().pow(<power>).mean()}
    parts["optimizer"] = lambda model: torch.optim.SGD(model.parameters(), 0.1, <momentum>)
    parts["scheduler"] = lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 3, <gamma>)
    KIND
    study = mh.compare([mh.Specification(strategy="single", epochs=1, batch_size=8)], task=mh.Task(**parts), out=OUT)
"""
KINDS = {
    "tensors": 'parts["augmentation"] = lambda inputs: inputs + <jitter> * torch.randn_like(inputs)',
    "model object": 'parts["model"] = Net(2, False)',
    "dataset": "parts |= dict(train=Mine(x[:64], y[:64], True), test=Mine(x[64:], y[64:], False))",
    "tokens": """texts = [(torch.randint(20, (3 + row % 3,)), int(y[row])) for row in range(96)]
    parts |= dict(model=lambda: Net(2, True), train=texts[:64], test=texts[64:], collate=padded)""",
    "step": """del parts["loss"], parts["metrics"]
    parts["step"] = lambda model, batch: F.mse_loss(model(batch[0])[:, 0], batch[0][:, 0]) + <penalty> * sum(
        weights.square().sum() for weights in model.parameters()
    )""",
}
ANY, WITH_LOSS = tuple(KINDS), tuple(KINDS.keys() - {"step"})
EDITS = {
    "rank": (1, 4, ANY),
    "freezes": (False, True, ANY),
    "backward": (1.0, 0.9, ANY),
    "activation": ("relu", "leaky_relu", ANY),
    "test_temperature": (1.0, 1.01, ANY),
    "smoothing": (0.1, 0.11, WITH_LOSS),
    "power": (1, 2, WITH_LOSS),
    "momentum": (0.9, 0.91, ANY),
    "gamma": (0.5, 0.6, ANY),
    "jitter": (0.1, 0.2, ["tensors"]),
    "scale": (1.0, 1.01, ["dataset"]),
    "own_noise": (0.5, 0.6, ["dataset"]),
    "global_noise": (0.5, 0.6, ["dataset"]),
    "padding": (0, 1, ["tokens"]),
    "penalty": (0.0, 1e-4, ["step"]),
}
"""the value before and after each, and the kinds of task that have it"""
ROUTES = {
    "literal": "{value!r}",
    "constant": "settings.{name}",
    "file": "settings.FILE[{name!r}]",
    "environment": "settings.ENVIRONMENT[{name!r}]",
}
SETTINGS = """
import json, os, pathlib

FILE = json.loads(pathlib.Path(__file__).with_suffix(".json").read_text())
ENVIRONMENT = json.loads(os.environ["EDITED"])
"""
HARMLESS = {
    "comments": lambda text: "# a remark\n" + "".join(f"{line}  # why\n" for line in text.splitlines()),
    "docstrings": lambda text: re.sub(r"( *)((?:def|class) .*:)\n", r'\1\2\n\1    """Explains."""\n', text),
    "layout": lambda text: ast.unparse(ast.parse(text)),
    "unused function": lambda text: text.replace("import settings", "import settings\ndef unused(): ..."),
    "plot under the guard": lambda text: text.replace("    study = ", "    print('plot')\n    study = "),
}


@dataclass
class Project:
    """A user's files, which run as a new program each time."""

    folder: object
    monkeypatch: pytest.MonkeyPatch
    kind: str
    routes: dict

    def write(self, values, change=str):
        def spelled(match):
            return ROUTES[self.routes[match[1]]].format(name=match[1], value=values[match[1]])

        given = {route: {name: values[name] for name in values if self.routes[name] == route} for route in ROUTES}
        constants = "".join(f"{name} = {value!r}\n" for name, value in given["constant"].items())
        main = MAIN.replace("KIND", KINDS[self.kind])
        for name, text in {"main": main, "net": NET, "data": DATA, "settings": SETTINGS + constants}.items():
            (self.folder / f"{name}.py").write_text(change(re.sub(r"<(\w+)>", spelled, text)))
        (self.folder / "settings.json").write_text(json.dumps(given["file"]))
        self.monkeypatch.setenv("EDITED", json.dumps(given["environment"]))

    def run(self, out):
        try:
            names = runpy.run_path(str(self.folder / "main.py"), {"OUT": self.folder / out}, "__main__")
        finally:
            for name in ("net", "data", "settings"):
                sys.modules.pop(name, None)
        return names["study"].runs[0]


def results(run):
    scores = {name: value for name, value in run.history[-1].items() if name.startswith("test_")}
    return scores, (run.folder / "model.safetensors").read_bytes()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("manyhands.studies.comparison.write_page", lambda contents, path: path)

    def start(seed, kinds, has_generators):
        chance = random.Random(seed)
        values = {name: before for name, (before, _, _) in EDITS.items()} | {"has_generators": has_generators}
        routes = {name: chance.choices(list(ROUTES), [1, 1, 2, 2])[0] for name in values}
        project = Project(tmp_path, monkeypatch, chance.choice(sorted(kinds)), routes)
        project.write(values)
        return project, values, project.run("out")

    return start


@pytest.mark.parametrize("edit", EDITS)
def test_a_repeated_study_equals_a_fresh_one(edit, start, capsys):
    project, values, first = start(edit, EDITS[edit][2], has_generators=edit.endswith("noise"))
    before = results(first)
    project.write(values | {edit: EDITS[edit][1]})
    repeated = project.run("out")
    assert results(repeated) == results(project.run("fresh")) != before, (project.kind, project.routes[edit])
    assert re.search(r"again, because .+ changed", "".join(capsys.readouterr()))
    assert results(first) == before


def test_an_edit_that_is_undone_finds_the_first_run(start):
    project, values, first = start("undone", ["dataset"], has_generators=True)
    project.write(values | {"rank": 4, "scale": 1.01})
    assert project.run("out").folder != first.folder
    project.write(values)
    assert project.run("out").folder == first.folder


@pytest.mark.parametrize("kind", KINDS)
def test_harmless_edits_keep_the_runs(kind, start, tmp_path):
    project, values, first = start(kind, [kind], has_generators=True)
    for name, change in HARMLESS.items():
        project.write(values, change)
        assert project.run("out").folder == first.folder, name
    assert len(list(tmp_path.glob("out/*/run.json"))) == 1
