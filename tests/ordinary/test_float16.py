"""``--precision fp16`` against a plain loop with torch's autocast and GradScaler. The processor has both."""

from copy import deepcopy
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from both_sides import far
from manyhands import StartingPoint, Task, resume, train
from manyhands.optim import loss_scaling
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.errors import RunError, UserError
from own_loop import DATA, assert_same, mlp, specify, stop_after, trained

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_task")]

OPTIONS = {"precision": "fp16", "epochs": 4, "lr": 0.005, "optimizer": SGD(momentum=0.9, clip_norm=5.0)}


def steep(outputs, targets):
    """Its first gradients overflow."""
    return 20 * F.cross_entropy(outputs, targets, reduction="none")


def flat(outputs, targets):
    """Without a scale, its gradients are zero in float16."""
    return 1e-7 * F.cross_entropy(outputs, targets, reduction="none")


def with_grad_scaler(specification, task):
    """The final state, and the skipped steps of all workers."""
    point = StartingPoint(specification, task)
    model, workers, skips = point.model, range(point.workers), []
    scalers = [torch.amp.GradScaler("cpu", growth_interval=loss_scaling.GROWTH_INTERVAL) for _ in workers]

    def optimizer_of(model):
        return task.optimizer(model) if task.optimizer else torch.optim.SGD(model.parameters(), specification.lr, 0.9)

    def step(model, optimizer, scaler, batches):
        optimizer.zero_grad()
        for inputs, targets in batches:
            with torch.autocast("cpu", torch.float16):
                outputs = model(inputs)
            scaler.scale(task.loss(outputs.float(), targets).mean()).backward()
        for parameter in model.parameters():
            parameter.grad /= len(batches)
        scaler.unscale_(optimizer)
        if not task.optimizer:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        before = scaler.get_scale()
        scaler.step(optimizer)
        scaler.update()
        skips.append(len(batches) * (scaler.get_scale() < before))

    optimizer = optimizer_of(model)
    for _ in range(specification.total):
        if specification.strategy.name != "fedavg":
            for _ in range(specification.steps_per_epoch(48)):
                step(model, optimizer, scalers[0], [point.batch(worker) for worker in workers])
            continue
        clients = [deepcopy(model) for _ in workers]
        for worker, client in enumerate(clients):
            optimizer = optimizer_of(client)
            for batch in point.one_pass(worker):
                step(client, optimizer, scalers[worker], [batch])
        first, second = (client.state_dict() for client in clients)
        model.load_state_dict({name: (first[name] + second[name]) / 2 for name in first})
    return model.state_dict(), sum(skips)


def check(specification, task, folder, like=None, tolerance=1e-6):
    """An interrupted and resumed run has the loop's weights. Returns the skipped steps of both."""
    wanted, skipped = with_grad_scaler(like or specification, task)
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=folder, observer=stop_after(1))
    assert_same(load_file(resume(folder, task=task) / "model.safetensors"), wanted, tolerance)
    return RunFolder(folder).read_last_row().get("figures", {}).get("overflows", 0), skipped


@pytest.fixture
def _growing(monkeypatch):
    """The scale grows, and overflows again, after the run is resumed."""
    monkeypatch.setattr(loss_scaling, "GROWTH_INTERVAL", 4)


@pytest.mark.usefixtures("_growing")
@pytest.mark.parametrize(
    "strategy", ["single", "all-reduce", "all-reduce:collective=ring", "fedavg", "zero:stage=3", far("all-reduce")]
)
def test_the_steps_are_those_of_grad_scaler(strategy, tmp_path):
    found, wanted = check(specify(strategy, **OPTIONS), Task(model=mlp, loss=steep, **DATA), tmp_path)
    assert found == wanted > 2


@pytest.mark.usefixtures("_growing")
def test_a_skipped_step_does_not_count_in_adam(tmp_path):
    task = Task(model=mlp, loss=steep, optimizer=lambda model: torch.optim.AdamW(model.parameters(), 0.01), **DATA)
    found, wanted = check(specify(precision="fp16", epochs=4), task, tmp_path)
    assert found == wanted > 2


@pytest.mark.parametrize("strategy", ["pipeline:micro_batches=1", "tensor-parallel"])
def test_the_parts_of_a_model_skip_together(strategy, tmp_path):
    whole, task = specify(batch_size=16, **OPTIONS), Task(model=mlp, loss=steep, **DATA)
    found, wanted = check(specify(strategy, **OPTIONS), task, tmp_path, whole, tolerance=1e-3)
    assert found == 2 * wanted > 0


@pytest.mark.parametrize("strategy", ["all-reduce", far("zero:stage=3")])
def test_on_processes(strategy, tmp_path):
    simulated, task = specify(strategy, **OPTIONS), Task(model=mlp, loss=steep, **DATA)
    found, wanted = check(replace(simulated, cluster=Processes(threads=1)), task, tmp_path, simulated)
    assert found == wanted > 2


def test_small_gradients_survive(tmp_path):
    specification, task = specify(**OPTIONS | {"lr": 1e5}), Task(model=mlp, loss=flat, **DATA)
    exact = trained(replace(specification, precision="fp32"), task, tmp_path / "fp32")
    assert_same(trained(specification, task, tmp_path / "fp16"), exact, 1e-3)


@pytest.mark.parametrize("strategy", ["parameter-server", "all-reduce:compression=powersgd:1", "demo", "gossip"])
def test_an_overflow_is_never_sent(strategy, tmp_path):
    state = trained(specify(strategy, **OPTIONS), Task(model=mlp, loss=steep, **DATA), tmp_path)
    first, *_, last = RunFolder(tmp_path).read_history()
    assert all(tensor.isfinite().all() for tensor in state.values())
    assert last["figures"]["overflows"]
    assert last["test_loss"] < first["test_loss"]


def test_a_run_does_not_skip_all_its_steps_in_silence(tmp_path):
    task = Task(model=mlp, loss=lambda outputs, _: (0 * outputs).sum(1).sqrt(), **DATA)
    with pytest.raises(RunError, match="not finite in fp16 with any loss scale"):
        train(specify(precision="fp16", epochs=8), task=task, out=tmp_path)


def test_an_update_of_your_own_is_refused(tmp_path):
    def update(model, optimizer, batch):
        (loss := F.cross_entropy(model(batch[0]), batch[1])).backward()
        optimizer.step()
        return loss

    with pytest.raises(UserError, match="fp16 cannot scale the loss, because your own code takes the steps"):
        train(specify(precision="fp16"), task=Task(model=mlp, update=update, **DATA), out=tmp_path)
