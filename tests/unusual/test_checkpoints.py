"""Checkpoints as people save them, for ``pretrained=`` and under ``launch``."""

import argparse
import datetime
import json
import shutil
import subprocess
from collections import defaultdict, deque
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import MultiStepLR, OneCycleLR
from torch.optim.swa_utils import AveragedModel
from unusual_programs import X, assert_same_weights, network, task, weights_of

import forked
import manyhands as mh

pytestmark = pytest.mark.slow

MODEL = network()
STATE = dict(MODEL.state_dict())
OTHER = dict(network().state_dict())


def prefixed(prefix, state=STATE):
    return {prefix + name: tensor for name, tensor in state.items()}


def adam():
    optimizer = torch.optim.Adam((model := network()).parameters())
    model(X).sum().backward()
    optimizer.step()
    return optimizer.state_dict()


def sgd():
    return torch.optim.SGD(network().parameters(), 0.1)


CHECKPOINTS = {
    "options": lambda: {"model": STATE, "args": argparse.Namespace(lr=0.1, data=Path("data"), steps=range(3))},
    "NumPy": lambda: {
        "model": STATE,
        "best": np.mean([0.9]),
        "losses": np.ones(3),
        "rng": np.random.RandomState(0).get_state(),
    },
    "logs": lambda: {
        "model": STATE,
        "log": defaultdict(list, a=[1]),
        "last": deque([1]),
        "at": datetime.date(2020, 1, 1),
    },
    "other tensors": lambda: {"model": STATE, "metrics": {"accuracy": torch.ones(())}, "rng": torch.get_rng_state()},
    "a version and a loss": lambda: {"model": STATE, "torch": torch.__version__, "loss": nn.CrossEntropyLoss()},
    "a device and a type": lambda: {"model": STATE, "device": torch.device("cpu"), "dtype": torch.float16},
    "milestones": lambda: {"state_dict": prefixed("module."), "scheduler": MultiStepLR(sgd(), [1, 2]).state_dict()},
    "one cycle": lambda: {"net": STATE, "scheduler": OneCycleLR(sgd(), 0.1, 9).state_dict()},
    "parameters": lambda: dict(MODEL.named_parameters()),
    "a list": lambda: [STATE, adam(), 3],
    "optimizer": lambda: {"optimizer": adam(), "state": {"net": STATE}},
    "two networks": lambda: {"critic": network(1).state_dict(), "actor": STATE},
    "twice": lambda: {"model": STATE, "best": dict(STATE)},
    "Lightning": lambda: {"state_dict": prefixed("model._orig_mod.") | {"criterion.weight": torch.ones(3)}},
    "averaged": lambda: AveragedModel(MODEL).state_dict(),
    "flat": lambda: STATE | {"epoch": 3, "step": torch.tensor(7)},
}


@pytest.mark.parametrize("other", [torch.get_rng_state(), torch.eye(100).to_sparse()], ids=["dense", "sparse"])
def test_a_larger_tensor_beside_the_weights_changes_no_result(other, train, tmp_path):
    torch.save(STATE, alone := tmp_path / "alone.pth")
    torch.save({"model": STATE, "other": other}, beside := tmp_path / "beside.pth")
    assert_same_weights(train(pretrained=beside), train(pretrained=alone))


class Scale(nn.Module):
    """Has no tensor that is called weight."""

    def __init__(self, factor=1.0):
        super().__init__()
        self.factors = nn.Parameter(torch.full((X.shape[1], MODEL(X).shape[1]), factor))

    def forward(self, inputs):
        return inputs @ self.factors


def test_two_stages_beside_the_same_larger_teacher_draw_other_noise(train, tmp_path):
    teacher, generations = nn.Linear(100, 100).state_dict(), set()
    for stage in (1.0, 2.0):
        torch.save({"teacher": teacher, "student": Scale(stage).state_dict()}, file := tmp_path / f"{stage}.pth")
        generations.add(train(task(model=Scale), pretrained=file).record["generation"])
    assert len(generations - {0}) == 2


def test_another_network_beside_the_weights_changes_no_result(train, tmp_path):
    torch.save(STATE, alone := tmp_path / "alone.pth")
    torch.save({"model": STATE, "teacher": nn.Linear(9, 9).state_dict()}, beside := tmp_path / "beside.pth")
    assert_same_weights(train(pretrained=beside), train(pretrained=alone))


@pytest.mark.parametrize("name", CHECKPOINTS)
def test_the_entry_that_fits_is_taken(name, train, tmp_path):
    torch.save(CHECKPOINTS[name](), file := tmp_path / "checkpoint.pth")
    torch.testing.assert_close(weights_of(train(pretrained=file, lr=1e-20)), STATE)


def test_weights_may_have_half_precision(train, tmp_path):
    halves = {name: tensor.half() for name, tensor in STATE.items()}
    torch.save(halves, file := tmp_path / "checkpoint.pth")
    torch.testing.assert_close(weights_of(train(pretrained=file, lr=1e-20)), halves, check_dtype=False)


def test_a_file_may_be_in_the_home_folder_and_lack_the_counter_of_batch_norm(train, tmp_path, monkeypatch):
    def normalised():
        return nn.Sequential(nn.BatchNorm1d(6), network())

    state = {name: tensor for name, tensor in normalised().state_dict().items() if "num_batches" not in name}
    torch.save(state, tmp_path / "old.pth")
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path))
    run = train(task(normalised), pretrained="~/old.pth", lr=1e-20)
    torch.testing.assert_close(weights_of(run)["1.0.weight"], state["1.0.weight"])


@dataclass
class Config:
    rate: float = 0.1


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"model": STATE, "config": Config()}, r"not safe to load its \S*Config"),
        (STATE | prefixed("ema.", OTHER), "several sets of weights, such as 'its top level' and 'ema'"),
        (STATE | {"0.weight": torch.ones(8, 6, dtype=torch.int8)}, "'0.weight' is int8"),
    ],
)
def test_a_refusal_names_its_cause(content, message, train, tmp_path):
    torch.save(content, file := tmp_path / "checkpoint.pth")
    with pytest.raises(mh.UserError, match=message):
        train(pretrained=file)


def test_a_skipped_function_is_never_called(train, tmp_path):
    class Writing:
        def __reduce__(self):
            return np.save, (str(tmp_path / "written.npy"), [1])

    torch.save({"model": STATE, "more": Writing()}, file := tmp_path / "checkpoint.pth")
    before = torch.serialization.get_safe_globals()
    assert train(pretrained=file).finished
    assert not (tmp_path / "written.npy").exists()
    assert set(torch.serialization.get_safe_globals()) >= set(before)
    assert "numpy.save" in torch.serialization.get_unsafe_globals_in_checkpoint(file)


def outcomes_of(folder, *launcher):
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("unusual_saves.py"), folder)
    subprocess.run([*forked.python(), *launcher, "unusual_saves.py"], cwd=folder, check=True)
    return json.loads((folder / "outcomes.json").read_text())


@pytest.mark.unix
def test_under_launch_an_unusual_save_leaves_the_same_files_or_raises_the_same_kind_of_error(tmp_path):
    plain = outcomes_of(tmp_path / "plain")
    assert sum("raises" in str(outcome) for outcome in plain.values()) < len(plain) / 3
    for damaged in ("function.pt", "large.pt"):  # under launch, a save that fails leaves no file
        plain["files"].remove(damaged)
    assert outcomes_of(tmp_path / "launched", "-m", "manyhands", "launch", "--hosts", "1", "--per-host", "1") == plain
