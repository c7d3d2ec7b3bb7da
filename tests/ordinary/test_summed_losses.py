"""A run that divides a batch ends with the weights of a plain loop, or refuses to begin."""

from copy import deepcopy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from both_sides import far
from earlier import as_of_release
from manyhands import Specification, Task, lab
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

with torch.random.fork_rng():
    torch.manual_seed(0)
    X, Y = torch.randn(32, 8), torch.randint(3, (32,))
    NET = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))

PIPELINE = {"strategy": "pipeline", "workers": 2, "batch_size": 32}
ALL_REDUCE = {"strategy": "all-reduce", "workers": 2, "batch_size": 16}
TOTAL_BATCH = {"strategy": "all-reduce", "workers": 2, "total_batch": 32}
ACCUMULATE = {"strategy": "single", "batch_size": 8, "accumulate": 4}


def summed(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="sum")


def penalty(model):
    return sum(parameter.square().sum() for parameter in model.parameters())


def sum_and_constant(model, batch):
    return summed(model, batch) + 7


def mean_and_penalty(model, batch):
    return summed(model, batch) / len(batch[1]) + 0.1 * penalty(model)


def sum_and_weak_penalty(model, batch):
    return summed(model, batch) + 1e-3 * penalty(model)


def noisy_mean_and_sum(model, batch):
    outputs = model(batch[0])
    return F.cross_entropy(outputs + torch.randn_like(outputs), batch[1]) + 0.02 * outputs.square().sum()


def noisy_mean(model, batch):
    outputs = model(batch[0])
    return F.cross_entropy(outputs + torch.randn_like(outputs), batch[1])


def contrastive(model, batch):
    return F.cross_entropy((outputs := model(batch[0])) @ outputs.T, torch.arange(len(outputs)))


def task_of(step, **options):
    return Task(model=NET, train=(X, Y), test=(X, Y), step=step, test_batch_size=32, **options)


def assert_plain_weights(step, options, folder):
    plain = deepcopy(NET)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.01)
    for _ in range(3):
        optimizer.zero_grad()
        step(plain, (X, Y)).backward()
        optimizer.step()
    length = {"rounds" if options["strategy"] == "fedsgd" else "epochs": 3}
    run = lab.train(Specification(lr=0.01, optimizer="sgd", **length, **options), task=task_of(step), out=folder)
    torch.testing.assert_close(dict(RunFolder(run).read_model()), dict(plain.state_dict()), atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        far({"cluster": "processes"}),
        {"strategy": "parameter-server"},
        {"strategy": "peer-gradients"},
        {"strategy": "zero:stage=1"},
        {"strategy": "zero:stage=3"},
        {"strategy": "fedsgd", "workers": 3},
        {"strategy": "pipeline", "workers": 4, "mesh": "pipeline=2"},
    ],
    ids=str,
)
def test_workers_add_up_a_summed_loss(changes, tmp_path):
    assert_plain_weights(summed, ALL_REDUCE | changes, tmp_path)


@pytest.mark.parametrize("step", [mean_and_penalty, summed])
@pytest.mark.parametrize("options", [PIPELINE, TOTAL_BATCH, ACCUMULATE], ids=str)
def test_a_mean_or_a_sum_may_be_divided(step, options, tmp_path):
    assert_plain_weights(step, options, tmp_path)


@pytest.mark.parametrize(
    ("step", "options", "reduction"),
    [
        (sum_and_weak_penalty, PIPELINE, None),
        (sum_and_weak_penalty, ALL_REDUCE, "sum"),
        (noisy_mean_and_sum, ALL_REDUCE, None),
        (noisy_mean_and_sum, ACCUMULATE, "sum"),
    ],
)
def test_a_sum_with_another_term_is_not_divided(step, options, reduction):
    with pytest.raises(UserError, match=r"adds a sum over the samples to a term .* reduction='mean'"):
        lab.prepare(Specification(**options), task_of(step, reduction=reduction))


def test_an_earlier_run_with_such_a_loss_goes_on_with_the_remedy(tmp_path):
    def train(epochs, folder):
        options = Specification(lr=0.01, optimizer="sgd", epochs=epochs, **ALL_REDUCE)
        return lab.train(options, task=task_of(sum_and_weak_penalty, reduction="mean"), out=tmp_path / folder)

    as_of_release(train(1, "earlier"), "0.6.0", lambda record: record["source"]["files"].pop("reduction"))
    grown, fresh = (dict(RunFolder(train(2, folder)).read_model()) for folder in ("earlier", "fresh"))
    torch.testing.assert_close(grown, fresh, rtol=0, atol=0)


def test_such_a_loss_trains_whole_batches(tmp_path):
    assert_plain_weights(sum_and_weak_penalty, PIPELINE | {"strategy": "pipeline:micro_batches=1"}, tmp_path)


@pytest.mark.parametrize("options", [PIPELINE, TOTAL_BATCH], ids=str)
def test_the_batch_of_a_contrastive_loss_is_not_cut(options):
    with pytest.raises(UserError, match="neither a mean nor a sum"):
        lab.prepare(Specification(**options), task_of(contrastive))
    assert not lab.prepare(Specification(**options), task_of(contrastive, reduction="mean")).task.traits.sums


@pytest.mark.parametrize(
    ("step", "options", "kind"),
    [
        (contrastive, ALL_REDUCE, "coupled"),
        (noisy_mean, PIPELINE, None),
        (sum_and_constant, ALL_REDUCE, None),
        (sum_and_weak_penalty, {"strategy": "fedavg"}, "mixed"),
    ],
)
def test_right_programs_near_the_check_are_accepted(step, options, kind):
    assert lab.prepare(Specification(**options), task_of(step)).task.traits.indivisible == kind


@pytest.mark.parametrize("seed", range(4))
def test_a_sum_is_found_in_spite_of_noise(seed):
    def masked(model, batch, reduce):
        outputs = model(batch[0])
        torch.rand(seed)
        return reduce(outputs.square() * torch.rand_like(outputs) ** 8)

    for reduce in (torch.sum, torch.mean):
        task = task_of(partial(masked, reduce=reduce))
        assert lab.prepare(Specification(**ALL_REDUCE), task).task.traits.sums == (reduce is torch.sum)


class OwnDropout(nn.Module):
    def forward(self, inputs):
        return F.dropout(inputs, 0.2, self.training)


@pytest.mark.parametrize(
    "make",
    [
        OwnDropout,
        lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(3, 3)),
        lambda: nn.BatchNorm1d(3),
        lambda: nn.BatchNorm1d(3, track_running_stats=False),
    ],
    ids=["own dropout", "spectral norm", "batch norm", "batch norm without statistics"],
)
def test_the_loss_decides_and_not_a_layer(make):
    def prepare(step):
        task = Task(model=lambda: nn.Sequential(deepcopy(NET), make()), train=(X, Y), test=(X, Y), step=step)
        return lab.prepare(Specification(**TOTAL_BATCH), task)

    assert prepare(mean_and_penalty).task.traits.indivisible is None
    with pytest.raises(UserError, match="neither a mean nor a sum"):
        prepare(contrastive)


def test_a_small_norm_of_the_outputs_is_noticed():
    def mean_and_norm(model, batch):
        return F.cross_entropy(outputs := model(batch[0]), batch[1]) + 0.01 * outputs.norm()

    with pytest.raises(UserError, match="neither a mean nor a sum"):
        lab.prepare(Specification(**TOTAL_BATCH), task_of(mean_and_norm))


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, place):
        return X[place] + 0.3 * torch.randn(8), Y[place]


def stacked(items):
    return tuple(map(torch.stack, zip(*items, strict=True)))


def batch_last(items):
    inputs, targets = stacked(items)
    return inputs.T, targets


@pytest.mark.parametrize("collate", [stacked, batch_last])
@pytest.mark.parametrize(
    ("loss", "kind"),
    [(mean_and_penalty, None), (summed, None), (sum_and_weak_penalty, "mixed"), (contrastive, "coupled")],
)
def test_the_loss_decides_and_not_how_items_are_read(collate, loss, kind):
    def step(model, batch):
        return loss(model, (batch[0].T if collate is batch_last else batch[0], batch[1]))

    task = Task(model=NET, train=Noisy(), test=Noisy(), step=step, collate=collate)
    traits = lab.prepare(Specification(strategy="single"), task).task.traits
    assert (traits.indivisible, traits.sums) == (kind, loss in (summed, sum_and_weak_penalty))


def test_a_right_distillation_has_helped(tmp_path, capsys, judged):
    targets = (X[:, :3] + torch.tensor([3.0, 0, 0])).softmax(1)
    model, loss = nn.Sequential(nn.Linear(8, 3), nn.LogSoftmax(1)), nn.KLDivLoss(reduction="batchmean")
    task = Task(model=model, train=(X, targets), test=(X, targets), loss=loss)
    for lr, is_poor in ((0.2, False), (1e-7, True)):
        options = Specification(strategy="single", epochs=20, batch_size=16, optimizer="adamw", lr=lr)
        lab.train(options, task=task, out=tmp_path / str(lr))
        assert ("has not helped" in capsys.readouterr().err) == is_poor
