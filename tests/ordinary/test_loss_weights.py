"""Losses that are means over tokens or class weights, and sums, against one plain step on all samples."""

from functools import cache, partial
from itertools import product

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from both_sides import crossed, far
from manyhands import Processes, RunView, Simulated, StartingPoint, Task, lab, train
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD
from manyhands.trainer.checks import equivalence_checks
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from own_loop import DATA, X, Y, assert_same, mlp, own_loop, specify, trained

pytestmark = pytest.mark.slow

WORDS = torch.randint(12, (8, 20), generator=torch.Generator().manual_seed(0))
TAGS = (WORDS % 3).masked_fill(torch.arange(20) >= torch.tensor([0, 0, 0, 0, 0, 1, 4, 20])[:, None], -100)


def tagger():
    return nn.Sequential(nn.Embedding(12, 6), *mlp())


def by_token(outputs, targets):
    return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())


def masked(outputs, targets):
    counts = targets >= 0
    return ((outputs[..., 0] - targets).square() * counts).sum() / counts.sum()


LOSSES = {
    "tokens": (tagger, (WORDS, TAGS), by_token),
    "mask": (tagger, (WORDS, TAGS), masked),
    "classes": (mlp, (X[:8], torch.arange(8) // 7), nn.CrossEntropyLoss(torch.tensor([1.0, 20, 1]))),
    "sum": (mlp, (X[:8], Y[:8]), partial(F.cross_entropy, reduction="sum")),
}
WAYS = {
    "all-reduce": {},
    "all-reduce:collective=ring": {"batch_size": 1, "accumulate": 2},
    "peer-gradients": {},
    "parameter-server:servers=2": {},
    "data-parallel": {"loss_mean": "workers"},
    "fedsgd": {},
    "demo:compression=none": {"optimizer": SGD()},
    "post-local-sgd:switch=1": {},
    "zero:stage=1": {},
    "zero:stage=2": {},
    "zero:stage=3": {"batch_size": 1, "accumulate": 2},
    "pipeline": {"mesh": Mesh(data=2, pipeline=2)},
    "tensor-parallel": {"mesh": Mesh(data=2, tensor=2)},
}


def task_with(name):
    model, data, loss = LOSSES[name]
    return Task(model=model, train=data, test=data, loss=loss)


@cache
def plain_step(name):
    """The weights after it, and its loss."""
    model, (_, (inputs, targets), loss) = StartingPoint(specify(), task_with(name)).model, LOSSES[name]
    (value := loss(model(inputs), targets)).backward()
    weights = {key: (one - 0.5 * one.grad).detach() for key, one in model.named_parameters()}
    return weights, value.item() / (8 if name == "sum" else 1)


def check_one_step(name, way, folder, **options):
    usual = {"workers": 4, "batch_size": 2, "epochs": 1, "lr": 0.5, "loss_mean": "global"}
    weights, loss = plain_step(name)
    assert_same(trained(specify(way, **usual | WAYS[way] | options), task_with(name), folder), weights)
    assert RunView.read(folder).history[-1]["train_loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.usefixtures("one_task")
@pytest.mark.parametrize(
    ("way", "name"),
    [
        *product(WAYS, ["sum"]),
        *crossed(WAYS, ["tokens", "mask", "classes"], each=1),
        far("all-reduce", "classes"),
        far("zero:stage=3", "mask"),
    ],
)
def test_a_global_mean_is_the_step_of_one_worker(way, name, tmp_path):
    check_one_step(name, way, tmp_path)


@pytest.mark.parametrize("way", [far("all-reduce"), "data-parallel"])
def test_a_global_mean_on_real_processes(way, tmp_path):
    check_one_step("tokens", way, tmp_path, cluster=Processes(), workers=2, batch_size=4)


@pytest.mark.usefixtures("one_task")
@pytest.mark.parametrize("way", [*WAYS, *map(far, ["all-reduce", "parameter-server:servers=2", "data-parallel"])])
def test_a_prediction_has_the_messages_with_the_weights(way, tmp_path, request):
    if way == "data-parallel" and request.node.get_closest_marker("far_side"):
        pytest.xfail("a large model is predicted without values, so each reply lacks the 4 bytes of its weight")
    specification = specify(way, **{"workers": 4, "batch_size": 2, "loss_mean": "global"} | WAYS[way])
    row = RunView.read(train(specification, task=task_with("tokens"), out=tmp_path)).history[-1]
    assert lab.dry_run(specification, task=task_with("tokens")).rows[-1][1:] == (row["seconds"], row["bytes"])


@pytest.mark.parametrize("executor", ["threads", "cohorts", pytest.param("processes", marks=pytest.mark.linux)])
@pytest.mark.parametrize("way", ["all-reduce", "fedavg"])
def test_the_training_loss_is_the_mean_over_the_tokens(way, executor, tmp_path):
    specification = specify(way, batch_size=2, lr=1e-9, cluster=Simulated(executor=executor))
    row = RunView.read(train(specification, task=task_with("tokens"), out=tmp_path)).history[-1]
    assert (row["train_loss"], row["samples"]) == pytest.approx((plain_step("tokens")[1], 16), rel=1e-5)


@pytest.mark.parametrize("cluster", [Simulated(), Processes()], ids=["simulated", "processes"])
def test_a_batch_in_which_nothing_counts_has_the_gradient_zero(cluster, tmp_path):
    specification = specify("all-reduce", batch_size=1, optimizer=SGD(momentum=0.9), lr=0.01, cluster=cluster)
    wanted = own_loop(
        specification,
        task_with("mask"),
        tagger,
        lambda model, rows: masked(model(WORDS[rows]), TAGS[rows]) if rows > 4 else 0 * model(WORDS).sum(),
        lambda model: torch.optim.SGD(model.parameters(), 0.01, 0.9),
        samples=8,
    )
    assert_same(trained(specification, task_with("mask"), tmp_path), wanted)


def warnings_of(task, way, **options):
    return " ".join(equivalence_checks.warnings(Runtime(lab.prepare(specify(way, batch_size=4, **options), task))))


def test_only_a_mean_of_uneven_means_gets_a_warning():
    assert "means over 4 to 23 tokens or class weights" in warnings_of(task_with("classes"), "all-reduce")
    assert not warnings_of(task_with("classes"), "all-reduce", loss_mean="global")
    assert not warnings_of(task_with("classes"), "data-parallel")
    assert not warnings_of(task_with("classes"), "fedavg")
    assert "changes nothing" in warnings_of(task_with("classes"), "fedavg", loss_mean="global")
    assert not warnings_of(Task(model=mlp, loss=nn.CrossEntropyLoss(torch.tensor([1, 1.1, 1])), **DATA), "all-reduce")


def test_a_global_mean_is_no_median():
    with pytest.raises(UserError, match=r"remove --strategy.aggregation median"):
        lab.prepare(specify("parameter-server:aggregation=median", workers=4, loss_mean="global"), task_with("sum"))
