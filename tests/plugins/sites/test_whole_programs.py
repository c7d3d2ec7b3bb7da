"""Updates, loaders and the weights of losses mean the same at sites as in a simulation."""

import pytest
import torch
import torch.nn.functional as F
from federation import TRAIN, Federation, everything, finish, in_thread, network, specified
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from manyhands import lab
from manyhands.runs.folder import RunFolder

pytestmark = [pytest.mark.slow, pytest.mark.needs("websockets", "cryptography")]


def in_turn(model, optimizers, batch):
    for optimizer in optimizers:
        model.zero_grad()
        (loss := F.cross_entropy(model(batch[0]), batch[1])).backward()
        optimizer.step()
    return loss


def optimizers(model):
    return [torch.optim.SGD(part.parameters(), 0.05, momentum=0.9) for part in (model[:2], model[2:])]


def synced():
    return nn.SyncBatchNorm.convert_sync_batchnorm(network())


UPDATE = {"update": in_turn, "optimizer": optimizers}
WEIGHTED = {"loss": nn.CrossEntropyLoss(torch.tensor([0.3, 1, 9]))}
NORTH = DataLoader(TensorDataset(*TRAIN["north"]), 4, sampler=WeightedRandomSampler(range(22), 33), drop_last=True)


@pytest.mark.parametrize(
    ("strategy", "fields", "options"),
    [
        ("fedavg", UPDATE, {}),
        ("local-sgd", UPDATE, {"drop_last": True}),
        ("fedavg", {"train": TRAIN | {"north": NORTH}}, {}),
        ("all-reduce", {"model": synced}, {}),
        *[(name, WEIGHTED, {"loss_mean": "global"}) for name in ("all-reduce", "parameter-server", "fedsgd")],
    ],
)
def test_as_in_a_simulation(strategy, fields, options, tmp_path):
    specification, task = specified(strategy, 2, **options), everything(**fields)
    simulated = RunFolder(lab.train(specification, task=task, out=tmp_path / "simulated"))
    federation = Federation(tmp_path)
    sites = [federation.join(name, task) for name in TRAIN]
    finish(in_thread(federation.serve, specification, task=task), *sites)
    real = RunFolder(federation.out)
    torch.testing.assert_close(real.read_model(), simulated.read_model())
    assert real.read_last_row()["train_loss"] == pytest.approx(simulated.read_last_row()["train_loss"])
