"""The optimizers and schedulers of torch."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.optim import lr_scheduler

from both_sides import crossed
from manyhands import Processes, RunView, StartingPoint, Task, lab, train
from manyhands.learner.lora import Lora
from manyhands.optim.optimizers import SGD, FromTask
from manyhands.strategies import STRATEGIES
from manyhands.utils.errors import UserError
from own_loop import DATA, WAYS, X, Y, assert_same, classify, mlp, own_loop, sgd, specify, stop_after, trained


def grouped(model):
    matrices, others = ([one for one in model.parameters() if (one.dim() > 1) == wanted] for wanted in (True, False))
    return optim.AdamW([{"params": matrices, "weight_decay": 0.3}, {"params": others, "lr": 0.001}], lr=0.01)


class Counting(optim.SGD):
    """Keeps state in its group and in an attribute."""

    total = 0.0

    def step(self):
        group = self.param_groups[0]
        group["k"] = group.get("k", 0) + 1
        self.total += 1 / group["k"]
        for one in group["params"]:
            one.grad /= self.total
        super().step()


@pytest.mark.slow
@pytest.mark.both_sides
def test_each_worker_has_its_own_state_in_groups_and_attributes(tmp_path):
    task = Task(model=mlp, optimizer=lambda model: Counting(model.parameters(), 0.1), **DATA)
    specification = specify("all-reduce")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path, observer=stop_after(2))
    assert_same(trained(specification, task, tmp_path), own_loop(specification, task, mlp, optimizer=task.optimizer))


@pytest.mark.slow
@pytest.mark.far_side
def test_all_optimizers_of_a_list_step(tmp_path):
    task = Task(model=mlp, optimizer=lambda model: [optim.Adam(part.parameters()) for part in model[::2]], **DATA)
    wanted = own_loop(specify("all-reduce"), task, mlp, optimizer=lambda model: optim.Adam(model.parameters()))
    assert_same(trained(specify("all-reduce"), task, tmp_path), wanted)


CASES = {
    "groups and a cosine": (grouped, partial(lr_scheduler.CosineAnnealingLR, T_max=12), False),
    "one cycle, also of the momentum": (
        lambda model: optim.SGD(model.parameters(), 0.1, momentum=0.9),
        partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=13),
        False,
    ),
    "a state from the start, by epoch": (
        lambda model: optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.5),
        partial(lr_scheduler.StepLR, step_size=1),
        True,
    ),
    "only the head": (lambda model: optim.NAdam(model[-1].parameters(), 0.01), None, False),
}


@pytest.mark.slow
@pytest.mark.parametrize(("case", "way"), crossed(CASES, WAYS))
def test_as_in_a_plain_loop_also_after_a_stop(case, way, tmp_path):
    optimizer, scheduler, by_epoch = CASES[case]
    if way == "fedavg" and "from the start" in case:
        optimizer = lambda model: optim.Adamax(model.parameters(), 0.02)  # noqa: E731 - the loop only clears a state
    interval = "epoch" if by_epoch else "step"
    task = Task(model=mlp, optimizer=optimizer, scheduler=scheduler, scheduler_interval=interval, **DATA)
    with pytest.raises(KeyboardInterrupt):
        train(specify(way), task=task, out=tmp_path / "run", observer=stop_after(2))
    lab.resume(tmp_path / "run", task=task)
    wanted = own_loop(specify(way), task, mlp, classify, optimizer, scheduler, by_epoch)
    assert_same(trained(specify(way), task, tmp_path / "run"), wanted)


def normed():
    return nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 3))


def with_momentum(model):
    return optim.SGD(model.parameters(), 0.03, momentum=0.5)


STEP_LIKE_OTHERS = {*WAYS, "fedopt", "fedbn", "alone"}
"""The `WAYS` are compared with plain loops above. The others have the local steps of fedavg or fedper."""


@pytest.mark.usefixtures("one_task")
@pytest.mark.fast_cases("zero")
@pytest.mark.parametrize(
    "name", [name for name, kind in STRATEGIES.items() if not kind.algorithm and name not in STEP_LIKE_OTHERS]
)
def test_every_strategy_steps_as_with_the_built_in_optimizer_or_refuses(name, tmp_path):
    task = Task(model=normed, optimizer=with_momentum, **DATA)
    if name in ("zero", "pipeline", "tensor-parallel"):
        with pytest.raises(UserError, match=r"needs the whole model.*--optimizer sgd or adamw"):
            lab.prepare(specify(name), task)
        return
    options = {"fedbuff": ":buffer=2"}.get(name, "")
    wanted = trained(specify(name + options, optimizer=SGD(momentum=0.5), lr=0.03), task, tmp_path / "built-in")
    assert_same(trained(specify(name + options), task, tmp_path / "run"), wanted)


@pytest.mark.slow
@pytest.mark.far_side
def test_lr_scales_all_groups_and_clipping_comes_first(tmp_path):
    def doubled(model):
        optimizer = grouped(model)
        for group in optimizer.param_groups:
            group["lr"] *= 2
        optimizer.register_step_pre_hook(lambda *_: (nn.utils.clip_grad_norm_(model.parameters(), 0.1), None)[1])
        return optimizer

    task, specification = (
        Task(model=mlp, optimizer=grouped, **DATA),
        specify(lr=0.02, optimizer=FromTask(clip_norm=0.1)),
    )
    assert_same(trained(specification, task, tmp_path / "run"), own_loop(specification, task, mlp, optimizer=doubled))


@pytest.mark.slow
def test_the_objects_of_a_script_and_the_number_of_steps(tmp_path):
    net, told = mlp(), []

    def scheduler(optimizer, steps):
        told.append(steps)
        return lr_scheduler.LinearLR(optimizer, 1, 0, steps)

    task = Task(model=net, optimizer=grouped(net), scheduler=scheduler, **DATA)
    found = trained(specify("all-reduce"), task, tmp_path / "run")
    assert set(told) == {6}
    assert_same(found, own_loop(specify("all-reduce"), task, mlp, classify, grouped, partial(scheduler, steps=6)))


@pytest.mark.slow
@pytest.mark.both_sides
def test_sparse_gradients(tmp_path):
    tokens = torch.arange(64)[:, None] % 20

    def build():
        return nn.Sequential(nn.Embedding(20, 3, sparse=True), nn.Flatten())

    def optimizer(model):
        return optim.SparseAdam(list(model.parameters()), 0.1)

    task = Task(model=build, train=(tokens[:48], Y[:48]), test=(tokens[48:], Y[48:]), optimizer=optimizer)
    wanted = own_loop(
        specify(), task, build, lambda model, rows: F.cross_entropy(model(tokens[rows]), Y[rows]), optimizer
    )
    assert_same(trained(specify(), task, tmp_path / "run"), wanted)


def plateau(optimizer):
    return lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)


PLATEAU = Task(model=mlp, optimizer=sgd, scheduler=plateau, validation=(X[48:], 2 - Y[48:]), **DATA)
"""the validation gets worse, and the test better"""


@pytest.mark.slow
def test_a_plateau_is_one_of_the_validation(tmp_path):
    specification = specify(epochs=5, lr=0.5)
    point = StartingPoint(specification, PLATEAU)
    scheduler = plateau(optimizer := optim.SGD(point.model.parameters(), 0.5))
    for _ in range(5):
        for inputs, targets in (point.batch(0) for _ in range(6)):
            optimizer.zero_grad()
            F.cross_entropy(point.model(inputs), targets).backward()
            optimizer.step()
        scheduler.step(F.cross_entropy(point.model(X[48:]), 2 - Y[48:]).item())
    assert optimizer.param_groups[0]["lr"] < 0.1
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=PLATEAU, out=tmp_path / "run", observer=stop_after(4))
    assert_same(trained(specification, PLATEAU, tmp_path / "run"), point.model.state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS[1:])
def test_a_plateau_and_the_best_weights_on_real_processes(way, tmp_path):
    options = {"epochs": 6, "lr": 0.5, "patience": 3, "keep": "best"}
    real = trained(specify(way, cluster=Processes(), **options), PLATEAU, tmp_path / "real")
    assert_same(real, trained(specify(way, **options), PLATEAU, tmp_path / "simulated"))
    losses = [
        [row["validation_loss"] for row in RunView.read(tmp_path / name).history] for name in ("real", "simulated")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def test_an_optimizer_without_the_adapters_is_refused():
    with pytest.raises(UserError, match=r"lacks the parameters that the run trains, such as '0.adapter"):
        lab.prepare(specify(lora=Lora(rank=2)), Task(model=(net := mlp()), optimizer=sgd(net), **DATA))


@pytest.mark.slow
@pytest.mark.both_sides
def test_a_prediction_has_the_time_of_the_run(tmp_path):
    task = Task(model=mlp, optimizer=grouped, **DATA)
    run = RunView.read(train(specify("all-reduce"), task=task, out=tmp_path / "run"))
    assert lab.dry_run(specify("all-reduce"), task=task).seconds == run.history[-1]["seconds"]


@pytest.mark.parametrize(
    ("strategy", "fields", "message"),
    [
        (
            "single",
            {"optimizer": lambda model: optim.LBFGS(model.parameters())},
            "LBFGS cannot take a step.*closure.*update=",
        ),
        ("single", {"optimizer": lambda model: sgd(mlp())}, "must use the parameters of the model that it is given"),
        ("single", {"optimizer": sgd(mlp())}, "the optimizer has parameters of another model"),
        ("single", {"optimizer": optim.Adam}, "optimizer= must be a function such as"),
        ("single", {"scheduler": plateau}, "scheduler= needs optimizer="),
        ("single", {"optimizer": sgd, "scheduler": plateau}, "ReduceLROnPlateau needs validation data"),
        ("fednova", {"optimizer": grouped}, "fednova divides steps by their learning rate.*--optimizer sgd"),
        ("parameter-server:servers=2", {"optimizer": sgd}, "needs the whole model.*--optimizer sgd"),
    ],
)
def test_what_cannot_work_is_refused(strategy, fields, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(strategy), Task(model=mlp, **DATA, **fields))


class Curious(optim.SGD):
    """Looks at the values of its gradients."""

    def step(self):
        if all(one.grad.isfinite().all() for one in self.param_groups[0]["params"]):
            super().step()


@pytest.mark.slow
@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize(("width", "kind"), [(990, Curious), (1000, optim.RMSprop), (1000, Curious)])
def test_a_model_of_any_size_is_trained_recorded_and_predicted(width, kind, tmp_path):
    def model():
        return nn.Sequential(nn.Linear(6, width), nn.Linear(width, width), nn.Linear(width, 3))

    task = Task(model=model, optimizer=lambda net: kind(net.parameters(), lr=1e-5), **DATA)
    specification = specify("all-reduce", epochs=1, batch_size=24)
    run = RunView.read(train(specification, task=task, out=tmp_path / "run"))
    assert run.status == "finished"
    assert "workers" in run.operations
    assert lab.dry_run(specification, task=task).seconds == pytest.approx(run.history[-1]["seconds"])


class CountingScheduler:
    """Has the interface of timm: the loop tells it how many updates and epochs are done, and it follows one count."""

    def __init__(self, optimizer, *, t_in_epochs):
        self.optimizer, self.t_in_epochs = optimizer, t_in_epochs

    def step(self, epoch):
        if self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 0.05 / (1 + epoch)

    def step_update(self, num_updates):
        if not self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 0.05 / (1 + num_updates)


@pytest.mark.slow
@pytest.mark.parametrize("by_epoch", [False, True])
def test_a_scheduler_like_those_of_timm_gets_the_counts_of_a_plain_loop(by_epoch, tmp_path):
    task = Task(model=mlp, optimizer=sgd, scheduler=partial(CountingScheduler, t_in_epochs=by_epoch), **DATA)
    scheduler = partial(lr_scheduler.LambdaLR, lr_lambda=lambda done: 1 / (1 + done))
    wanted = own_loop(specify(), task, mlp, scheduler=scheduler, by_epoch=by_epoch)
    assert_same(trained(specify(), task, tmp_path), wanted)
