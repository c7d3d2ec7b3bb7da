"""A stored run keeps the samples and the layers with which it began."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import Subset

from manyhands import Specification, Task, lab
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg

pytestmark = pytest.mark.slow

SPECIFICATION = Specification(strategy=FedAvg(), workers=2, rounds=3, batch_size=2, device="cpu")
PAIRS = [(x, x.tanh()) for x in torch.linspace(-1, 1, 96).view(4, 8, 3)]
STACKED = dict.fromkeys(("train", "test"), Subset(PAIRS, range(4)))
LISTED = partial(Task, model=nn.Linear(3, 3), train=PAIRS, test=PAIRS)


def step(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def stop(row):
    if row["completed"] == 2:
        raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("make", "before", "words"),
    [
        (partial(LISTED, loss=nn.MSELoss()), STACKED, "as clients"),
        (partial(LISTED, step=step), STACKED, "as clients"),
        (partial(Task, model=nn.SyncBatchNorm(8), step=step, **STACKED), {"syncs_norms": False}, "SyncBatchNorm"),
    ],
)
def test_a_run_from_before_a_correction_goes_on_and_can_be_evaluated(make, before, words, tmp_path, capsys):
    whole, run = lab.train(SPECIFICATION, task=make(**before), out=tmp_path / "whole"), RunFolder(tmp_path / "stopped")
    with pytest.raises(KeyboardInterrupt):
        lab.train(SPECIFICATION, task=make(**before), out=run.path, observer=stop)
    source = {key: value for key, value in run.read_run()["source"].items() if key != "code"}  # as in that release
    run.update_run(source=source | {"revisions": []})
    lab.resume(run.path, task=make())
    assert words in capsys.readouterr().err
    assert lab.evaluate(run.path, task=make()).loss == pytest.approx(RunFolder(whole).read_last_row()["test_loss"])
