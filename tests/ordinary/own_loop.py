"""A user's own training loop with torch.optim, on the rows and with the random numbers of a run."""

from dataclasses import replace
from functools import cache, partial

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn

from manyhands import Specification, StartingPoint, Task, train
from manyhands.learner.inspection.model_factory import model_factory_of
from manyhands.strategies import parse_strategy
from manyhands.utils import seeds

_generator = torch.Generator().manual_seed(0)
X = torch.randn(64, 6, generator=_generator)
Y = (X[:, 0] > 0).long() + (X[:, 1] > 0.5).long()
DATA = {"train": (X[:48], Y[:48]), "test": (X[48:], Y[48:])}
WAYS = ["single", "all-reduce", "fedavg"]


def mlp():
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def classify(model, rows):
    return F.cross_entropy(model(X[rows]), Y[rows])


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05)


def specify(strategy="single", **options):
    usual = {"workers": 1 if strategy == "single" else 2, "epochs": 2, "batch_size": 8, "device": "cpu"}
    return Specification(strategy=parse_strategy(strategy), **(usual | options))


def trained(specification, task, folder):
    return load_file(train(specification, task=task, out=folder) / "model.safetensors")


def _mean(models, shares):
    states = [model.state_dict() for model in models]
    means = {name: sum(s * state[name].double() for s, state in zip(shares, states, strict=True)) for name in states[0]}
    return {
        name: (mean if states[0][name].is_floating_point() else mean.round()).to(states[0][name].dtype)
        for name, mean in means.items()
    }


@cache
def _rows(specification, samples):
    """The samples of each worker, and for each epoch or round the rows of each worker's batches."""
    rows = torch.arange(samples).float()[:, None], torch.zeros(samples, dtype=torch.int64)
    point = StartingPoint(specification, Task(model=partial(nn.Linear, 1, 1), train=rows, test=rows))

    def batches(worker):
        if specification.strategy.name == "fedavg":
            return point.one_pass(worker)
        return [point.batch(worker) for _ in range(specification.steps_per_epoch(samples))]

    return point.samples, [
        [[inputs[:, 0].long() for inputs, _ in batches(worker)] for worker in range(point.workers)]
        for _ in range(specification.total)
    ]


def own_loop(
    specification, task, build, step=classify, optimizer=sgd, scheduler=None, by_epoch=False, samples=48, sums=False
):
    """The final state of one model for each worker; ``step(model, rows)`` is the loss."""
    make = model_factory_of(task).task.model
    with seeds.seeded(seeds.of_weights(specification.seed)):
        start = make().state_dict()
    sizes, epochs = _rows(replace(specification, optimizer=None), samples)
    models, drawn = [build().train() for _ in sizes], [0] * len(sizes)
    for model in models:
        model.load_state_dict(start)
    optimizers = list(map(optimizer, models))
    schedulers = [scheduler(one) for one in optimizers] if scheduler else []

    def backward(worker, rows):
        torch.manual_seed(seeds.entropy(specification.seed, worker, "dropout", drawn[worker]) % 2**63)
        drawn[worker] += 1
        models[worker].zero_grad()
        step(models[worker], rows).backward()

    def update(worker):
        optimizers[worker].step()
        if schedulers and not by_epoch:
            schedulers[worker].step()

    for epoch in epochs:
        if specification.strategy.name == "fedavg":
            for worker, batches in enumerate(epoch):
                optimizers[worker].state.clear()
                for rows in batches:
                    backward(worker, rows)
                    update(worker)
            mean = _mean(models, [held / samples for held in sizes])
            for model in models:
                model.load_state_dict(mean)
        else:
            for batches in zip(*epoch, strict=True):
                for worker, rows in enumerate(batches):
                    backward(worker, rows)
                for copies in zip(*(model.parameters() for model in models), strict=True):
                    found = [one.grad for one in copies if one.grad is not None]
                    for one in copies if found and len(copies) > 1 else ():
                        one.grad = sum(found[1:], found[0]) / (1 if sums else len(copies))
                for worker in range(len(models)):
                    update(worker)
        for one in schedulers if by_epoch else ():
            one.step()
    return _mean(models, [1 / len(models)] * len(models))


def loop_of_updates(specification, task, update=None):
    """The final state of fedavg, of one worker, or of local SGD by epochs, with the task's update or another one."""
    point = StartingPoint(specification, task)
    models, drawn = [task.model() for _ in range(point.workers)], [0] * point.workers
    state, optimizers = point.model.state_dict(), list(map(task.optimizer, models))
    federated, samples = specification.strategy.unit == "round", sum(point.samples)
    for _ in range(specification.total):
        for worker, model in enumerate(models):
            model.load_state_dict(state)
            optimizer = task.optimizer(model) if federated else optimizers[worker]
            steps = range(specification.steps_per_epoch(samples))
            for batch in point.one_pass(worker) if federated else [point.batch(worker) for _ in steps]:
                torch.manual_seed(seeds.entropy(specification.seed, worker, "dropout", drawn[worker]) % 2**63)
                drawn[worker] += 1
                (update or task.update)(model, optimizer, batch)
        state = _mean(models, [held / samples for held in point.samples])
    return state


def assert_same(found, wanted, tolerance=2e-5):
    assert found.keys() == wanted.keys()
    names = [name for name in wanted if not name.endswith("num_batches_tracked")]
    found, wanted = ({name: state[name] for name in names} for state in (found, wanted))
    torch.testing.assert_close(found, wanted, atol=tolerance, rtol=tolerance)


def stop_after(completed):
    def observer(row):
        if row["completed"] == completed:
            raise KeyboardInterrupt

    return observer
