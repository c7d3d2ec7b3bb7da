"""Sites that lack classes, or have no test loss."""

import pytest
import torch
from federation import PATIENT, TEST, Federation, network, own, specified
from sklearn.metrics import roc_auc_score
from torchmetrics.classification import MulticlassAUROC

from manyhands import Task, lab
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

CLASSES = {"north": torch.arange(9) % 3, "south": torch.arange(10) % 2, "west": torch.ones(11, dtype=torch.int64)}


def predict(model, batch):
    return {"outputs": model(batch[0]), "targets": batch[1]}


def test_what_is_undefined_is_left_out_and_named(tmp_path):
    def task(name):
        return own(name, test=(TEST[name][0], CLASSES[name]), metrics={"auc": MulticlassAUROC(3)}, test_step=predict)

    run, model = RunFolder(Federation(tmp_path).train(specified("fedavg", 1), task)), network().eval()
    model.load_state_dict(run.read_model())

    def auc(name, classes):
        shares = model(TEST[name][0]).softmax(1).detach()
        return sum(roc_auc_score(CLASSES[name] == one, shares[:, one]) for one in range(classes)) / classes

    assert run.read_last_row()["test_auc"] == pytest.approx((9 * auc("north", 3) + 10 * auc("south", 2)) / 19)
    assert run.read_last_row()["test_loss"] is None
    assert "'auc' has no value for the test samples of west, so they are left out" in run.read_run()["warnings"]


def test_sites_cannot_go_back_to_their_best_own_weights():
    with pytest.raises(UserError, match="remove --keep best"):
        lab.prepare(specified("fedper", keep="best", cluster=PATIENT), Task(model=network))
