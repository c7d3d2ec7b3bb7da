"""The options of DataLoaders, for each client, and lists of clients."""

import os
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, TensorDataset, WeightedRandomSampler

from manyhands import RunView, StartingPoint, Task, lab, train
from manyhands.trainer.checks.equivalence_checks import warnings
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from own_loop import DATA, X, Y, assert_same, mlp, specify, stop_after, trained


def rows(count):
    """Each input is its own position."""
    return TensorDataset(torch.arange(count).float()[:, None], torch.arange(count) % 2)


def task_of(data):
    return Task(model=lambda: nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 2)), train=data, test=rows(4))


def one_pass(point, client):
    return [inputs[:, 0].long().tolist() for inputs, _ in point.one_pass(client)]


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "accumulate", "flag"), [(1, 1, False), (2, 2, False), (3, 1, True)])
def test_an_epoch_drops_what_torch_drops(workers, accumulate, flag, tmp_path):
    data = rows(57)
    specification = specify("all-reduce", workers=workers, accumulate=accumulate, drop_last=flag)
    run = RunView.read(train(specification, task=task_of(DataLoader(data, 8, drop_last=not flag)), out=tmp_path))
    own = DataLoader(data, 8, sampler=DistributedSampler(data, workers, 0), drop_last=True)
    assert run.history[-1]["samples"] == 2 * workers * 8 * len(own)
    assert not run.record["warnings"]


@pytest.mark.slow
def test_each_client_has_the_batches_of_its_own_loader():
    loaders = [
        DataLoader(rows(20), 8),
        DataLoader(rows(17), 8, drop_last=True),
        DataLoader(rows(5), 8, drop_last=True),
        DataLoader(rows(6), 8, sampler=RandomSampler(rows(6), num_samples=18)),
        DataLoader(rows(4), 8, sampler=WeightedRandomSampler([0, 1, 1, 8], 1002)),
        DataLoader(rows(4), 8, sampler=WeightedRandomSampler([0, 1, 1, 8], 3, replacement=False)),
    ]
    point = StartingPoint(specify("fedavg", workers=6), task_of(loaders))
    passes = [one_pass(point, client) for client in range(6)]
    assert [list(map(len, own)) for own in passes] == [[len(y) for _, y in loader] for loader in loaders]
    counts = [torch.tensor([row for batch in own for row in batch]).bincount().tolist() for own in passes[3:]]
    assert counts == [[3] * 6, pytest.approx([0, 100, 100, 802], rel=0.25), [0, 1, 1, 1]]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["fedavg", "scaffold", "fednova", "local-sgd"])
def test_a_client_without_a_full_batch_gets_a_warning(way, tmp_path):
    specification, task = specify(way, drop_last=True), task_of([rows(17), rows(3)])
    assert "1 of the 2 workers have less than a batch" in warnings(Runtime(lab.prepare(specification, task)))[0]
    run = RunView.read(train(specification, task=task, out=tmp_path))
    assert run.history[-1]["samples"] == (22 if way == "local-sgd" else 32)
    assert run.history[-1]["test_loss"] < 10


@pytest.mark.slow
@pytest.mark.parametrize("kind", [RandomSampler, torch.utils.data.SequentialSampler])
def test_a_sampler_of_fewer_samples_draws_only_the_first(kind):
    loader = DataLoader(rows(20), 8, sampler=kind(range(6)))
    (batch,) = one_pass(StartingPoint(specify("fedavg", workers=1), task_of(loader)), 0)
    assert sorted(batch) == sorted(loader.sampler)


def only_odd(count=64):
    return DataLoader(rows(count), 8, sampler=WeightedRandomSampler(torch.arange(count) % 2, count))


@pytest.mark.slow
def test_weights_stay_with_their_samples():
    point = StartingPoint(specify("fedavg", samples=48, validation=0.25), task_of(only_odd()))
    assert [row % 2 for client in range(2) for batch in one_pass(point, client) for row in batch] == [1] * 36


@pytest.mark.slow
def test_a_prediction_draws_as_many_samples():
    assert lab.dry_run(specify("fedavg", drop_last=True), task=task_of(only_odd(60))).samples == 96


@pytest.mark.slow
def test_weighted_draws_go_on_after_a_stop(tmp_path):
    specification, task = specify("all-reduce"), task_of(only_odd(61))
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path / "stopped", observer=stop_after(2))
    assert_same(*(trained(specification, task, tmp_path / name) for name in ("stopped", "whole")), 0)


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (DataLoader(rows(5), 8, drop_last=True), "drop_last leaves no batch"),
        (DataLoader(rows(8), 8, sampler=WeightedRandomSampler([1, 9], 8)), "2 weights for 8 samples"),
        (DataLoader(rows(2), 8, sampler=WeightedRandomSampler([1, -1], 8)), "at least 0"),
    ],
)
def test_a_loader_that_cannot_work_is_refused(loader, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(), task_of(loader))


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_num_workers_processes_read_the_same_batches(tmp_path, monkeypatch):
    from manyhands.learner import reader

    def collate(items):
        (tmp_path / f"read by {os.getpid()}").touch()
        return torch.utils.data.default_collate(items)

    sizes, start = [], reader.pool_of_copies
    monkeypatch.setattr(reader, "pool_of_copies", lambda size, *rest: sizes.append(size) or start(size, *rest))
    loader = DataLoader(TensorDataset(X[:48], Y[:48]), 8, num_workers=3, collate_fn=collate)
    found = trained(specify(), Task(model=mlp, train=loader, test=DATA["test"]), tmp_path / "read")
    assert_same(found, trained(specify(), Task(model=mlp, **DATA), tmp_path / "tensors"))
    assert sizes == [3]
    assert len(list(tmp_path.glob("read by *"))) > 1


def pairs(count, *shape):
    return [(torch.zeros(shape), torch.zeros(shape))] * count


@pytest.mark.parametrize(
    ("data", "test", "clients", "note"),
    [
        (pairs(4, 20, 3), pairs(4, 20, 3), 4, "taken as 4 clients"),
        (pairs(30, 20, 3), pairs(30, 5, 3), 30, "taken as 30 clients"),
        (pairs(1, 9, 3) + pairs(3, 20, 3), pairs(4, 5, 3), 4, ""),
        (pairs(4, 20, 3), TensorDataset(*pairs(1, 9, 3)[0]), 4, ""),
        (pairs(30, 5, 3), pairs(30, 5, 3), 0, "taken as 30 samples"),
        (pairs(30, 5, 3), pairs(10, 5, 3), 0, ""),
        (pairs(4, 20, 3), pairs(2, 20, 3), 0, "taken as 4 samples"),
        (pairs(8, 3, 6, 6), pairs(8, 3, 6, 6), 0, ""),
    ],
)
def test_a_list_of_pairs_has_clients_or_samples(data, test, clients, note):
    task = Task(model=partial(nn.Linear, 3, 3), train=data, test=test, loss=nn.MSELoss())
    assert len(task.clients) == clients
    assert [note in one for one in task.notes] == [True] * bool(note)


class Recurrent(nn.LSTM):
    def forward(self, inputs):
        return 0 * super().forward(inputs)[0]  # like a last layer that starts at zero


@pytest.mark.parametrize(
    "model",
    [Recurrent(3, 3, batch_first=True), nn.TransformerEncoderLayer(3, 1, 4, batch_first=True), nn.Conv1d(20, 20, 1)],
)
def test_the_pairs_for_a_model_of_sequences_are_samples(model):
    task = Task(model=model, train=pairs(8, 20, 3), test=pairs(8, 20, 3), loss=nn.MSELoss())
    assert (len(task.train), task.clients) == (8, ())


def test_many_small_clients_with_classes_are_clients():
    clients = [(x.double().numpy(), y.numpy()) for x, y in zip(X.split(4), Y.split(4), strict=True)]
    task = Task(model=lambda: mlp().append(nn.BatchNorm1d(3)), train=clients, test=clients)
    assert (len(task.train), len(task.clients)) == (64, 16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "sizes"),
    [
        ([DataLoader(rows(count), 2, drop_last=True) for count in (6, 17)], [[6], [8, 8]]),
        (DataLoader(rows(12), 8, drop_last=True), [[6], [6]]),
    ],
)
def test_the_options_of_a_run_do_not_make_a_loader_drop_everything(data, sizes):
    point = StartingPoint(specify("fedavg"), task_of(data))
    assert [list(map(len, one_pass(point, client))) for client in range(2)] == sizes
    assert "despite drop_last" in warnings(Runtime(lab.prepare(specify("fedavg"), task_of(data))))[0]
