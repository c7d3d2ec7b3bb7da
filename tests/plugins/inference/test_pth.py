"""An exported ``.pth`` file loads into the user's own class with torch alone, and scores what the run has reported."""

import json
import runpy
from pathlib import Path

import pytest
import torch

from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow

TASK = """
import torch
from torch import nn

import manyhands as mh


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2)
        self.middle, self.tied = nn.Linear(8, 8), nn.Linear(8, 8)
        self.tied.weight = self.middle.weight

    def forward(self, x):
        return self.last(self.tied(self.middle(self.norm(self.first(x)).relu())))


x = torch.randn(192, 4, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > x[:, 1]).long()
task = mh.Task(model=Network, train=(x[:128], y[:128]), test=(x[128:], y[128:]))
"""
TRAIN = "train --task tied.py:task --workers 2 --batch-size 16 --epochs 2 --quiet"


@pytest.fixture(autouse=True)
def folder_with_a_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("tied.py").write_text(TASK)


def scores_of(file):
    """The test accuracy and loss of the model in a file."""
    names = runpy.run_path("tied.py")
    model = names["Network"]().eval()
    model.load_state_dict(torch.load(file, weights_only=True))
    outputs, labels = model(names["x"][128:]).detach(), names["y"][128:]
    return float((outputs.argmax(1) == labels).float().mean()), float(
        torch.nn.functional.cross_entropy(outputs, labels)
    )


def reported_by(folder):
    row = RunFolder(Path(folder)).read_last_row()
    return pytest.approx((row["test_accuracy"], row["test_loss"]), rel=1e-4)


@pytest.mark.parametrize("options", ["--strategy all-reduce", "--strategy fedavg", "--lora rank=2,layers=first"])
@pytest.mark.both_sides
def test_the_file_scores_what_was_reported(options, capsys):
    assert main(f"{TRAIN} {options} --out run".split()) == 0
    assert main(["export", "run", "--to", "pth"]) == 0
    assert scores_of("run/model.pth") == reported_by("run")
    assert "load with: model.load_state_dict(torch.load('run/model.pth', weights_only=True))" in capsys.readouterr().out


def test_compare_exports_the_model_of_each_run(capsys):
    options = "--task tied.py:task --strategy gossip --workers 4 --epochs 1 --jobs 1 --export pth --out study --json"
    assert main(["compare", *options.split()]) == 0
    runs = [folder for row in json.loads(capsys.readouterr().out)["rows"] for folder in row["runs"]]
    assert len(runs) == 2
    for folder in runs:
        assert scores_of(Path(folder, "model.pth")) == reported_by(folder)


def test_clients_with_their_own_models_get_a_whole_one_each():
    assert main(f"{TRAIN} --strategy fedbn --export pth --out run".split()) == 0
    assert not Path("run/model.pth").exists()
    first, second = (scores_of(f"run/clients/{rank}.pth") for rank in range(2))
    assert first != second


def test_a_run_without_a_model_for_torch_is_named(capsys):
    for name in ("keras", "torch"):
        assert main(f"{TRAIN} --out runs/{name}".split()) == 0
    Path("runs/keras/model.keras").touch()
    assert main(["export", "runs/keras", "--to", "pth"]) == 2
    assert "has a Keras model" in capsys.readouterr().err
    assert main(["export", "runs", "--to", "pth"]) == 0
    assert "has a Keras model" in capsys.readouterr().err
    assert list(Path("runs").rglob("*.pth")) == [Path("runs/torch/model.pth")]
