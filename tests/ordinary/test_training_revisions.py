"""Which runs the corrections of loaders, layers, losses and schedulers concern, and what a run records of them."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from manyhands import RunView, Task, lab, train
from manyhands._compat.revisions import revised
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.verdict import NO_DIGEST
from own_loop import DATA, mlp, sgd, specify
from verdicts import verdict_on

pytestmark = pytest.mark.slow

ROWS = TensorDataset(*DATA["train"])
STEPPED = {"optimizer": sgd, "scheduler": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1)}


def encoder():
    layers = nn.TransformerEncoder(nn.TransformerEncoderLayer(6, 2, 4, batch_first=True), 1)
    return nn.Sequential(nn.Unflatten(1, (1, 6)), layers, nn.Flatten(), mlp())


def step(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def source(way="fedavg", **fields):
    run = lab.prepare(specify(way), Task(**{"model": mlp, **DATA, **fields}))
    return Fingerprint(run).source


@pytest.mark.parametrize(
    ("words", "concerned", "spared"),
    [
        ("drop_last", {"train": DataLoader(ROWS, 8, drop_last=True)}, {"train": DataLoader(ROWS, 8, shuffle=True)}),
        ("frozen", {"model": lambda: mlp().append(nn.BatchNorm1d(3).eval())}, {"model": lambda: mlp().eval()}),
        ("class weights", {"loss": nn.CrossEntropyLoss(torch.arange(1.0, 4))}, {"loss": nn.CrossEntropyLoss()}),
        ("schedulers", STEPPED, STEPPED | {"way": "all-reduce"}),
        ("padding", {"model": encoder, "step": step}, {"model": encoder}),
        ("fused path", {"model": encoder}, {}),
    ],
)
def test_a_correction_concerns_only_its_runs(words, concerned, spared):
    assert [words in revised({}, source(**fields)["revisions"]) for fields in (concerned, spared)] == [True, False]


def test_other_sampling_is_a_change_unless_the_run_has_not_recorded_it():
    before, now = (
        lab.prepare(specify("fedavg"), Task(model=mlp, **DATA | {"train": DataLoader(ROWS, 8, drop_last=drops)}))
        for drops in (False, True)
    )
    assert verdict_on(before, lambda: now).change == "the DataLoader changed"

    def unrecorded(source):
        return {key: source[key] for key in ("manyhands", "files", "data", "model", "own")}

    assert verdict_on(before, lambda: now, unrecorded).change == NO_DIGEST


def test_a_run_records_that_its_rate_vanishes(tmp_path):
    run = RunView.read(train(specify(), task=Task(model=mlp, **STEPPED, **DATA), out=tmp_path))
    assert "scheduler_interval='epoch'" in run.record["warnings"][0]
