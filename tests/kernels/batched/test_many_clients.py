"""Several clients at once on a GPU: the same results as one after another."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from emulated_gpu import emulated_gpu
from manyhands.kernels.batched.many_clients import ManyClients
from manyhands.kernels.learners import LEARNERS
from manyhands.learner.adapters import adapt
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.learner.loss import PLAIN, CrossEntropy, Objective
from manyhands.learner.precision import Precision
from manyhands.optim.optimizers import SGD, AdamW, Optimizer
from manyhands.plugins.zoo.models import build
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task

pytestmark = pytest.mark.slow

CUDA = torch.device("cuda")
SHAPES = {"logistic": (1, 6, 6), "lenet5": (1, 28, 28), "pfl-cnn": (1, 12, 12), "resnet18": (3, 16, 16)}


def make_learner(
    model: str | Callable[[], nn.Module], shape: tuple[int, ...] = (1, 6, 6), kernels: str = "torch"
) -> Learner:
    if isinstance(model, str):
        shape, options = SHAPES[model], {"width": 4, "depths": "1-1"} if model == "resnet18" else {}
        model = partial(build, model, shape, 10, **options)
    inputs = torch.rand(200, *shape, generator=torch.Generator().manual_seed(0))
    samples = inputs, torch.arange(200) % 10
    task = Task(model=model, train=samples, test=samples, mean=(0.5,) * shape[0], std=(0.5,) * shape[0])
    precision = Precision(name="fp32", why="")
    loss = CrossEntropy(label_smoothing=0.1)
    return LEARNERS[kernels](task.to(CUDA), loss=loss, precision=precision, device=CUDA, seed=0)


def make_clients(learner: Learner, steps: list[int], size: int = 8, objective: Objective = PLAIN) -> list[ClientSteps]:
    """Clients with so many steps each; the last batches are smaller."""
    return [
        ClientSteps(
            rank,
            learner.initial_weights.clone(),
            [Batch(np.arange(20 * rank, 20 * rank + size - (step == 4)) + step, step) for step in range(count)],
            0.05,
            objective,
        )
        for rank, count in enumerate(steps)
    ]


def weights(clients: list[ClientSteps]) -> Tensor:
    return torch.stack([client.weights for client in clients]).cpu()


def compare(learner: Learner, optimizer: Optimizer, **options: Any) -> None:
    steps = [5, 3, 6, 0, 5]
    alone, together = (make_clients(learner, steps, **options) for _ in range(2))
    expected = learner.train_many(alone, optimizer, None)
    many = ManyClients(learner)
    found = many.train_many(together, optimizer, None)
    assert not many.failed
    assert list(map(len, found)) == steps
    moved = (weights(alone) - learner.initial_weights.cpu()).norm()
    assert 0 < (weights(alone) - weights(together)).norm() < 1e-5 * moved, "to rounding, but computed in another way"
    for own, other in zip(expected, found, strict=True):
        assert own == pytest.approx(other, rel=1e-4)


NESTEROV = SGD(momentum=0.9, nesterov=True, weight_decay=0.01)


@pytest.mark.parametrize(
    ("model", "optimizer"), [*((model, NESTEROV) for model in SHAPES), ("logistic", AdamW(epsilon=0.01))], ids=str
)
def test_the_results_are_those_of_one_client_after_another(model: str, optimizer: Optimizer) -> None:
    with emulated_gpu() as gpu:
        compare(make_learner(model, kernels="torch" if model == "pfl-cnn" else "cuda-graph"), optimizer)
    assert not gpu.faults


@pytest.mark.parametrize("kernels", ["torch", "cuda-graph"])
def test_clients_are_only_recorded_with_those_kernels(kernels: str) -> None:
    with emulated_gpu() as gpu:
        learner = make_learner("logistic", kernels=kernels)
        ManyClients(learner).train(make_clients(learner, [4, 4]), SGD(), None)
    assert (gpu.replays > 0) == (kernels == "cuda-graph")


@pytest.mark.parametrize("exact", [False, True])
def test_clients_train_only_their_adapters(exact: bool) -> None:
    with emulated_gpu() as gpu:
        learner = make_learner(lambda: adapt(build("lenet5", (1, 28, 28), 10), 4, 2.0, exact=exact), (1, 28, 28))
        compare(learner, SGD())
    assert not gpu.faults


def test_other_terms_of_the_loss_count() -> None:
    with emulated_gpu() as gpu:
        learner = make_learner("lenet5")
        start = learner.initial_weights[: learner.parameters]
        objective = Objective(0.5, anchor=0.9 * start, offset=0.01 * torch.sign(start), fixed=(range(100),))
        compare(learner, SGD(weight_decay=0.1), objective=objective)
    assert not gpu.faults


def test_each_client_gets_the_mean_of_its_own_gradients() -> None:
    with emulated_gpu() as gpu:
        learner, means = make_learner("logistic"), []
        for train in (learner.train_many, ManyClients(learner).train):
            means.append(learner.initial_weights.new_zeros(3, learner.parameters))
            pairs = zip(make_clients(learner, [3, 5, 2]), means[-1], strict=True)
            clients = [replace(client, objective=Objective(mean_gradient=mean)) for client, mean in pairs]
            train(clients, SGD(momentum=0.9), None)
        assert means[0].norm(dim=1).cpu().all()
        torch.testing.assert_close(means[1].cpu(), means[0].cpu())
    assert not gpu.faults


def test_split_batches_draw_the_same_random_numbers() -> None:
    with emulated_gpu():
        learner = make_learner("pfl-cnn")
        learner.loader.micro_batch = 5
        alone, together = (make_clients(learner, [2, 2]) for _ in range(2))
        learner.train_many(alone, SGD(), None)
        many = ManyClients(learner)
        many.train_many(together, SGD(), None)
        assert weights(alone).equal(weights(together))


def test_the_processor_waits_once_for_all_steps() -> None:
    found = []
    for steps in (3, 9):
        with emulated_gpu() as gpu:
            learner = make_learner("pfl-cnn")
            many = ManyClients(learner)
            many.train_many(make_clients(learner, [steps] * 4), SGD(), None)
        found.append(gpu.waits.total())
    assert found[0] == found[1]


def test_as_many_clients_as_fit_into_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    original = ManyClients._train

    def narrow(self: ManyClients, clients: Any, *others: Any) -> list[list[float]]:
        sizes.append(len(clients))
        if len(clients) > 3:
            raise torch.OutOfMemoryError
        return original(self, clients, *others)

    monkeypatch.setattr(ManyClients, "_train", narrow)
    with emulated_gpu():
        learner = make_learner("logistic")
        many = ManyClients(learner)
        for _ in range(2):
            losses = many.train_many(make_clients(learner, [2] * 10), SGD(), None)
            assert list(map(len, losses)) == [2] * 10
    assert sizes == [10, 5, 2, *(2,) * 5, *(2,) * 5], "the first that fit are for the check"


class Unknown(torch.autograd.Function):
    """vmap does not know what this does."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return 2 * x

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        return 2 * gradients[0]


class Strange(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Sequential(Dropout(0.5), nn.Linear(36, 10))

    def forward(self, x: Tensor) -> Tensor:
        doubled: Tensor = Unknown.apply(self.layer(x.flatten(1)))  # type: ignore[no-untyped-call]
        return doubled


def falls_back(learner: Learner, capsys: pytest.CaptureFixture[str]) -> str:
    """Why clients are computed one after another, with the learner's own results and a single line."""
    alone, together = (make_clients(learner, [2, 2, 2, 2], size=4) for _ in range(2))
    expected = [learner.train_many(alone, SGD(), None) for _ in range(2)]
    many = ManyClients(learner)
    assert [many.train_many(together, SGD(), None) for _ in range(2)] == expected
    assert weights(together).equal(weights(alone))
    (line,) = capsys.readouterr().err.splitlines()
    return line.removeprefix("manyhands: warning: clients are computed one after another, which is slower: ")


def test_other_models_are_computed_for_one_client_after_another(capsys: pytest.CaptureFixture[str]) -> None:
    with emulated_gpu():
        assert falls_back(make_learner(Strange), capsys) == "the model has an autograd.Function without setup_context"


def normed() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(36), nn.Linear(36, 10))


FAULTS: dict[str, tuple[str, Callable[..., tuple[Tensor, Tensor]]]] = {
    "all get the first weights": (
        "gradient of '1.weight'",
        lambda right, own, *rest: right(own[:1].expand_as(own), *rest),
    ),
    "no gradients": ("gradient of '1.weight'", lambda right, own, *rest: (torch.zeros_like(own), right(own, *rest)[1])),
    "NaN": ("gradient of '1.weight'", lambda right, own, *rest: (own * float("nan"), right(own, *rest)[1])),
    "others' samples": ("loss", lambda right, *rest: right(*rest[:-1], rest[-1].roll(1, 0))),
    "statistics stay": ("change of '1.running_mean'", lambda right, *given: right(*map(torch.clone, given))),
    "wrong losses": ("loss", lambda right, *given: (right(*given)[0], given[0][:, 0])),
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.fails_a_trial
def test_wrong_results_are_not_used(
    fault: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    what, wrong = FAULTS[fault]
    monkeypatch.setattr("manyhands.kernels.batched.many_clients.vmap", lambda one: partial(wrong, torch.func.vmap(one)))
    with emulated_gpu():
        assert falls_back(make_learner(normed), capsys) == f"the {what} would not be that of eager PyTorch"


def test_rounding_is_not_taken_for_a_fault() -> None:
    """In bf16, gradients differ by more than the tolerance. The emulated GPU has no autocast, so this is the CPU's."""
    samples = torch.rand(100, 1, 28, 28, generator=torch.Generator().manual_seed(0)), torch.arange(100) % 10
    task = Task(model=partial(build, "lenet5", (1, 28, 28), 10), train=samples, test=samples)
    precision = Precision(name="bf16", why="")
    learner = Learner(task, loss=CrossEntropy(), precision=precision, device=torch.device("cpu"), seed=0)
    many = ManyClients(learner)
    many.train_many(make_clients(learner, [1] * 4), SGD(), None)
    assert not many.failed
