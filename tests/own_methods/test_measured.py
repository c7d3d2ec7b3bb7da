"""A method of your own has true times and samples without declaring them, and uses the options that its run records."""

import pickle
import re
from copy import deepcopy
from dataclasses import replace
from itertools import count

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import RunView, Specification, Strategy, Task, train
from manyhands.clusters.simulated import own_work
from manyhands.strategies import AllReduce, FedAvg

pytestmark = pytest.mark.slow
BASE = Specification(strategy="fedavg", workers=2, rounds=2, batch_size=16, kernels="torch")
INPUTS = torch.randn(88, 8, 8, generator=torch.Generator().manual_seed(0))
DATA = dict.fromkeys(("train", "test"), (INPUTS, (INPUTS[:, -1, 0] > 0).long()))


def dense():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 2))


def convolutional():
    return nn.Sequential(nn.Conv1d(8, 64, 3), nn.BatchNorm1d(64), nn.Dropout(), nn.Flatten(), nn.Linear(384, 2))


def attending():
    return nn.Sequential(nn.TransformerEncoderLayer(8, 2, 64, 0.0, batch_first=True), nn.Flatten(), nn.Linear(64, 2))


def half_frozen():
    model = dense()
    model[1].requires_grad_(False)
    return model


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(8, 32, batch_first=True), nn.Linear(32, 2)

    def forward(self, inputs):
        return self.head(self.lstm(inputs)[0][:, -1])


@pytest.fixture
def run(tmp_path):
    numbers = count()

    def run(strategy, task=None, **options):
        length = {} if strategy.servers else {"rounds": None, "epochs": 2}
        specification, out = replace(BASE, strategy=strategy, **length, **options), tmp_path / str(next(numbers))
        return RunView.read(train(specification, task=task or Task(model=dense, **DATA), out=out, quiet=True))

    return run


def assert_same(ours, theirs, *names):
    for name in names:
        assert ours.history[-1][name] == pytest.approx(theirs.history[-1][name], rel=1e-5), name


# ---- local steps


class Usual(FedAvg):
    def local_loss(self, model, batch, local):
        return local.task_loss(model, batch)


class Thrice(FedAvg):
    def local_loss(self, model, batch, local):
        return sum(local.task_loss(model, batch) for _ in range(3)) / 3


class Taught(FedAvg):
    def local_loss(self, model, batch, local):
        return F.cross_entropy(model(batch[0]), batch[1]) + local.start(batch[0]).mean()


class ThriceLater(Thrice):
    def local_loss(self, model, batch, local):
        return super().local_loss(model, batch, local) if local.number else local.task_loss(model, batch)


class ThriceMasked(Thrice):
    async def client(self, node, received):
        node.weights = received[0]
        await node.train(self.batches(node), cost=0.25)
        return (node.weights - received[0],)


def declaring(kind, passes):
    return type("Declared", (kind,), {"local_passes": passes})


class PlainLoop(FedAvg):
    def copy(self, node, weights):
        return node.model(weights).train()

    async def client(self, node, received):
        model = self.copy(node, received[0])
        optimizer = torch.optim.SGD(model.parameters(), node.lr)
        for inputs, targets in [await node.load(batch) for batch in self.batches(node)]:
            optimizer.zero_grad()
            F.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        return (node.weights_of(model) - received[0],)


@pytest.mark.parametrize("model", [dense, convolutional, attending, half_frozen, Recurrent])
def test_the_usual_step_in_own_code_takes_the_time_of_fedavg(model, run):
    task = Task(model=model, **DATA)
    right = run(FedAvg(), task)
    assert_same(run(Usual(), task), right, "seconds", "samples", "test_loss")
    assert_same(run(PlainLoop(), task), right, "seconds", "samples", "epoch")


def test_a_run_says_that_its_times_are_not_calibrated_if_the_plain_step_fails(run, monkeypatch):
    def refuse(model):
        raise TypeError("cannot be copied")

    assert "not comparable" not in str(run(Usual()).warnings)
    monkeypatch.setattr(own_work, "copy_of", refuse)
    assert re.search("not comparable .* cannot be copied", str(run(Usual()).warnings))


@pytest.mark.parametrize("options", [{"optimizer": "muon"}, {"profile": "a100"}])
def test_it_does_so_with_other_costs(options, run):
    assert_same(run(Usual(), **options), run(FedAvg(), **options), "seconds")


@pytest.mark.parametrize(("kind", "passes"), [(Thrice, 3), (Taught, 4 / 3), (ThriceLater, 2), (ThriceMasked, 3)])
def test_passes_count_as_if_they_were_declared(kind, passes, run):
    assert_same(run(kind()), run(declaring(kind, passes)()), "seconds", "samples", "test_loss")


def test_declared_passes_override_the_count(run):
    assert_same(run(declaring(Thrice, 1)()), run(FedAvg()), "seconds")


def test_a_deadline_stops_counted_steps_where_it_stops_declared_ones(run):
    deadline = f"{run(Thrice()).history[-1]['seconds']}s"
    ours, right = (run(kind(deadline=deadline), slow="1:10") for kind in (Thrice, declaring(Thrice, 3)))
    assert 88 < right.history[-1]["samples"] < 176
    assert_same(ours, right, "seconds", "samples", "test_loss")


def test_real_processes_count_the_samples_of_a_plain_loop(run):
    assert_same(run(PlainLoop(), cluster="processes"), run(FedAvg()), "samples", "test_loss")


def test_a_batch_that_is_only_looked_at_does_not_count(run):
    class Looking(PlainLoop):
        async def client(self, node, received):
            inputs, _ = await node.load(node.whole_batch())
            node.model(received[0])(inputs)
            return await super().client(node, received)

    assert run(Looking()).history[-1]["samples"] == 176


@pytest.mark.parametrize("copied", [deepcopy, lambda model: nn.Sequential(*map(deepcopy, deepcopy(model)))])
def test_a_deep_copy_counts_like_the_model(copied, run):
    class Copying(PlainLoop):
        def copy(self, node, weights):
            return copied(super().copy(node, weights))

    assert_same(run(Copying()), run(FedAvg()), "seconds", "samples", "test_loss")


@pytest.mark.parametrize("unseen", [{0, 1}, {1}])
def test_samples_that_the_run_cannot_see_get_a_warning(unseen, run):
    class Pickling(PlainLoop):
        def copy(self, node, weights):
            model = super().copy(node, weights)
            return pickle.loads(pickle.dumps(model)) if node.rank in unseen else model

    assert sum("no samples and no epochs" in warning for warning in run(Pickling()).warnings) == 1


def test_one_pass_for_several_batches_gets_a_warning(run):
    class Summing(FedAvg):
        async def client(self, node, received):
            model, batches = node.model(received[0]), [await node.load(batch) for batch in self.batches(node)]
            sum(F.cross_entropy(model(inputs), targets) for inputs, targets in batches).backward()
            torch.optim.SGD(model.parameters(), node.lr).step()
            return (node.weights_of(model) - received[0],)

    assert "too few samples" in str(run(Summing()).warnings)


def test_a_plain_loop_gets_a_warning_only_with_a_deadline(run):
    assert "do not stop when they are late" in str(run(PlainLoop(deadline="1s")).warnings)
    assert "the clients of" not in str(run(PlainLoop()).warnings)


# ---- training options


class ByHand(Strategy):
    def rate(self, node):
        return node.lr

    async def worker(self, node):
        async for batch in node.batches():
            node.weights -= self.rate(node) * await node.all_reduce(await node.gradient(batch))


class OwnRate(ByHand):
    def rate(self, node):
        return 0.1


class Unrounded(AllReduce):
    rate, worker = ByHand.rate, ByHand.worker


class NeverSteps(FedAvg):
    def local_step(self, model, optimizer, batch, local):
        (loss := local.task_loss(model, batch)).backward()
        torch.optim.SGD(model.parameters(), 0.01).step()
        return loss


@pytest.mark.parametrize(
    ("kind", "option", "value"),
    [
        *((kind, "optimizer", "adamw") for kind in (ByHand, PlainLoop, NeverSteps)),
        (ByHand, "optimizer", "sgd:momentum=0.9"),
        (ByHand, "optimizer", "sgd:clip_norm=1"),
        (OwnRate, "lr", 0.3),
        (NeverSteps, "lr", 0.3),
        (OwnRate, "schedule", "cosine"),
        (OwnRate, "warm_up", 1),
        (OwnRate, "lr_scaling", "linear"),
        (Taught, "loss", {"label_smoothing": 0.1}),
        (PlainLoop, "precision", "bf16"),
        (Unrounded, "wire", "bf16"),
    ],
)
def test_an_ignored_training_option_gets_a_warning(kind, option, value, run):
    result = run(kind(), **{option: value})
    assert result.finished
    assert f"seems to ignore --{option.replace('_', '-')} " in str(result.warnings)


def test_a_mean_that_ignores_the_weights_of_losses_gets_a_warning(run):
    task = Task(model=dense, loss=nn.CrossEntropyLoss(torch.tensor([1.0, 5.0])), **DATA)
    assert "ignore" not in str(run(type("Same", (AllReduce,), {})(), task, loss_mean="global", wire="bf16").warnings)
    assert "seems to ignore --loss-mean global" in str(run(Unrounded(), task, loss_mean="global").warnings)


def test_real_processes_warn_of_it_too(run):
    assert "seems to ignore --optimizer adamw" in str(run(ByHand(), optimizer="adamw", cluster="processes").warnings)


class Stating(ByHand):
    def rate(self, node):
        node.applied("optimizer")
        return node.lr


class Reading(ByHand):
    def rate(self, node):
        return node.plan.lr_at(node.progress) / (1 - node.optimizer.momentum)


@pytest.mark.parametrize("kind", [Usual, Stating, Reading])
def test_options_that_are_used_are_accepted(kind, run):
    options = {"optimizer": "sgd:momentum=0.5", "lr": 0.1, "schedule": "cosine", "loss": {"label_smoothing": 0.1}}
    assert "ignore" not in str(run(kind(), precision="bf16", **options).warnings)


def test_an_ignored_optimizer_of_the_task_gets_a_warning(run):
    task = Task(model=dense, optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1), **DATA)
    assert "by-hand seems to ignore --optimizer torch" in str(run(ByHand(), task).warnings)


@pytest.mark.parametrize(
    "read",
    [
        lambda optimizer: optimizer.param_groups[0]["lr"],
        lambda optimizer: optimizer.param_groups[0].get("lr"),
        lambda optimizer: {**optimizer.param_groups[0]}["lr"],
        lambda optimizer: optimizer.state_dict()["param_groups"][0]["lr"],
        lambda optimizer: deepcopy(optimizer.param_groups)[0]["lr"],
    ],
)
def test_a_local_step_may_read_the_rate_and_step_by_hand(read, run):
    class ReadsRate(FedAvg):
        def local_step(self, model, optimizer, batch, local):
            optimizer.zero_grad()
            (loss := local.task_loss(model, batch)).backward()
            torch.optim.SGD(model.parameters(), read(optimizer)).step()
            return loss

    assert_same(run(ReadsRate(), lr=0.1), run(FedAvg(), lr=0.1), "test_loss")


def test_a_first_round_that_only_initialises_the_model_needs_no_optimizer(run):
    class Rescaling(FedAvg):
        async def client(self, node, received):
            if node.round_number:
                return await super().client(node, received)
            inputs, _ = await node.load(node.whole_batch())
            return (received[0] / inputs.std() - received[0],)

    assert run(Rescaling(), optimizer="adamw").history[-1]["samples"] == 88
