"""Frozen parts in evaluation mode, and SyncBatchNorm."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset

from both_sides import far
from manyhands import Processes, RunView, StartingPoint, Task, lab
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.tensors import training_mode
from own_loop import DATA, assert_same, sgd, specify, trained


def backbone(width=6):
    return nn.Sequential(nn.Linear(width, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.5))


def probe():
    return nn.Sequential(nn.Linear(6, 6), backbone().requires_grad_(False).eval(), nn.Linear(8, 3))


def on_total_batches(model, task):
    """The final state of a plain loop on the batches of two workers together."""
    point, optimizer = StartingPoint(specify("all-reduce"), task), sgd(model)
    model.load_state_dict(point.model.state_dict())
    for _ in range(6):
        inputs, targets = map(torch.cat, zip(point.batch(0), point.batch(1), strict=True))
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["all-reduce", far("zero")])
def test_a_frozen_part_stays_in_evaluation_mode(way, tmp_path):
    task = Task(model=probe, **DATA)
    assert_same(trained(specify(way), task, tmp_path), on_total_batches(probe(), task))


def test_a_pretrained_part_that_learns_is_put_into_training_mode():
    def evaluating(model):
        return [name for name, layer in training_mode(model).named_modules() if not layer.training]

    assert evaluating(probe().eval()) == evaluating(nn.Sequential(backbone().eval())) == []
    partly = nn.Sequential(backbone().requires_grad_(False), backbone(8)).eval()
    assert evaluating(nn.Sequential(partly)) == ["0.0.1"]


def normed():
    return nn.Sequential(*backbone()[:3], nn.Unflatten(1, (2, 4)), nn.BatchNorm1d(2), nn.Flatten(), nn.Linear(8, 3))


SYNCED = Task(model=lambda: nn.SyncBatchNorm.convert_sync_batchnorm(normed()), **DATA)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, far({}), {"cluster": Processes()}], ids=str)
def test_sync_batch_norm_is_batch_norm_on_the_total_batch(options, tmp_path):
    assert_same(trained(specify("all-reduce", **options), SYNCED, tmp_path), on_total_batches(normed(), SYNCED))
    row, predicted = RunView.read(tmp_path).history[-1], lab.dry_run(specify("all-reduce"), task=SYNCED)
    assert row["bytes"] == predicted.rows[-1].bytes_sent
    assert options or row["seconds"] == predicted.seconds


class WithGap(Dataset):
    """Has NaN in a sample that profiling does not read."""

    def __len__(self):
        return 32

    def __getitem__(self, place):
        return torch.full((6,), torch.nan if place == 21 else place / 32), place % 3


@pytest.mark.slow
def test_nan_in_a_dataset_ends_a_run_with_sync_batch_norm(tmp_path):
    task = Task(model=SYNCED.model, train=WithGap(), test=DATA["test"])
    with pytest.raises(RunError, match="diverged"):
        trained(specify("all-reduce"), task, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["fedavg", "zero"])
def test_other_strategies_say_what_to_use(way):
    with pytest.raises(UserError, match=f"'1' is a SyncBatchNorm, which {way} cannot synchronise: use all-reduce"):
        lab.prepare(specify(way), SYNCED)


def test_the_layers_of_a_pretrained_model_that_is_taken_apart_all_train():
    model = training_mode(nn.Sequential(*backbone().eval(), nn.Linear(8, 3)))
    assert all(layer.training for layer in model)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"optimizer": lambda model: sgd(model[1])},
        {"step": lambda model, batch: F.cross_entropy(model[1](model[0](batch[0]).detach()), batch[1])},
    ],
)
def test_a_part_that_is_frozen_in_another_way_gets_a_warning(fields):
    task = Task(model=lambda: nn.Sequential(backbone().eval(), nn.Linear(8, 3)), **fields, **DATA)
    assert any("puts '0' into training mode" in one for one in lab.prepare(specify(), task).task.notes) == bool(fields)
