"""A run is another one if your objects were made with other values, and the same one after they were used."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import manyhands as mh
from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg
from manyhands.trainer.fingerprint import make_fingerprint, own_changes

pytestmark = pytest.mark.slow

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
DATA = (X, (X.sum(1) > 0).long())
RUN = mh.Specification(workers=2, epochs=1, kernels="torch")


class Net(nn.Module):
    def __init__(self, temperature: float = 1) -> None:
        super().__init__()
        self._temperature, self.dense = temperature, nn.Linear(4, 2)
        self.made = time.time_ns()
        nn.init.zeros_(self.dense.weight), nn.init.zeros_(self.dense.bias)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.dense(inputs) / self._temperature


class Scaled:
    def __init__(self, factor: float, folder: str = "a/b", device: str = "cpu") -> None:
        self.factor, self.folder, self.device, self.calls, self.seen = factor, folder, device, 0, []

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.calls += 1
        self.seen.append(len(targets))
        return self.factor * F.cross_entropy(outputs, targets)


class Tempered(FedAvg):
    def __init__(self, temperature: float) -> None:
        super().__init__()
        self.temperature = temperature

    def local_loss(self, model: nn.Module, batch: Any, local: object) -> Tensor:
        return F.cross_entropy(model(batch[0]) / self.temperature, batch[1])


def step(model: nn.Module, batch: Any, factor: float) -> Tensor:
    return factor * F.cross_entropy(model(batch[0]), batch[1])


def with_optimizer_object(value: int) -> dict[str, Any]:
    model = Net()
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1, weight_decay=value / 10)}


class Distilling(nn.Module):
    def __init__(self, teacher, alpha):
        super().__init__()
        self.teacher, self.alpha = teacher.requires_grad_(False), alpha

    def forward(self, outputs, targets):
        return self.alpha * F.cross_entropy(outputs, targets)


def with_milestones(value):
    milestones = [value, 9]
    return {
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones),
    }


def with_options(value):
    options = {"lr": 0.1, "momentum": value / 10}
    return {"optimizer": lambda model: torch.optim.SGD(model.parameters(), **options)}


def task(**parts: Any) -> mh.Task:
    return mh.Task(**{"model": Net, "train": DATA, "test": DATA} | parts)


def source(**parts: Any) -> dict[str, Any]:
    run = lab.prepare(RUN, task(**parts))
    return make_fingerprint(run.specification, run.task, run.architecture.meta_module)


MADE: dict[str, Callable[[int], dict[str, Any]]] = {
    "loss of torch": lambda value: {"loss": nn.CrossEntropyLoss(label_smoothing=value / 10)},
    "loss with weights": lambda value: {"loss": nn.CrossEntropyLoss(weight=torch.tensor([1.0, value]))},
    "loss as a partial": lambda value: {"loss": partial(F.cross_entropy, label_smoothing=value / 10)},
    "loss of yours": lambda value: {"loss": Scaled(value)},
    "loss as a method": lambda value: {"loss": Scaled(value).__call__},
    "model object": lambda value: {"model": Net(value)},
    "model as a partial": lambda value: {"model": partial(Net, value)},
    "step as a partial": lambda value: {"step": partial(step, factor=value)},
    "optimizer as a closure": lambda value: {"optimizer": lambda model: torch.optim.SGD(model.parameters(), value)},
    "optimizer object": with_optimizer_object,
    "optimizer with a dictionary": with_options,
    "scheduler with a list": with_milestones,
    "loss with a teacher": lambda value: {"loss": Distilling(Net(), value)},
}


@pytest.mark.parametrize("case", MADE)
def test_another_value_is_another_run(case: str) -> None:
    first, other, again = (source(**MADE[case](value)) for value in (1, 2, 1))
    assert own_changes(first, other) == f"the settings of '{case.split()[0]}' changed"
    assert first == again


def test_use_and_the_machine_change_nothing() -> None:
    loss = Scaled(2)
    before = source(loss=loss)
    assert loss.calls
    assert source(loss=loss) == source(loss=Scaled(2, "c/d", "cuda")) == before


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_loss_may_be_torchscript():
    assert source(loss=torch.jit.script(nn.CrossEntropyLoss())) == source(loss=torch.jit.script(nn.CrossEntropyLoss()))


def test_a_function_may_count_its_calls() -> None:
    calls = 0

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        nonlocal calls
        calls += 1
        return F.cross_entropy(outputs, targets)

    assert source(loss=loss) == source(loss=loss)
    assert calls


@pytest.mark.parametrize("name", ["mnist-mini/logistic", "addition/gpt", "gridworld/mlp"])
def test_a_built_in_task_has_no_values_of_yours(name: str) -> None:
    run = lab.prepare(mh.Specification(task=name, workers=2))
    assert make_fingerprint(run.specification, run.task, run.architecture.meta_module)["arguments"] == {}


def test_train_does_not_return_the_run_of_another_loss(tmp_path: Path) -> None:
    run = mh.train(RUN, task=task(loss=Scaled(1)), out=tmp_path / "run")
    with pytest.raises(mh.UserError, match="the settings of 'loss' changed"):
        mh.train(RUN, task=task(loss=Scaled(2)), out=run)


def test_a_study_from_before_they_were_recorded_takes_more_seeds(tmp_path: Path) -> None:
    (old,) = mh.compare([RUN], task=task(loss=Scaled(1)), out=tmp_path, jobs=1).runs
    RunFolder(old.folder).update_run(source={k: v for k, v in old.record["source"].items() if k != "arguments"})
    study = mh.compare([RUN], seeds=[0, 1], task=task(loss=Scaled(1)), out=tmp_path, jobs=1)
    assert study.runs[0].folder == old.folder
    assert [len(row.series.runs) for row in study.contents.rows] == [2]


def test_strategies_with_other_attributes_are_other_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = [mh.Specification(strategy=Tempered(value), workers=2, rounds=1) for value in (1, 30)]
    study = mh.compare(runs, task=task(), out=tmp_path, jobs=1)
    assert len({run.history[-1]["test_loss"] for run in study.runs}) == 2
    assert [row.series.label for row in study.contents.rows] == ["tempered", "tempered (2)"]
    assert "runs of tempered differ, but not in their options" in capsys.readouterr().err


def test_a_client_must_be_a_coroutine(tmp_path: Path) -> None:
    class Plain(FedAvg):
        def client(self, node: mh.Node, received: Any) -> Any:
            return (received[0] * 0,)

    with pytest.raises((mh.UserError, mh.RunError), match="write async def client"):
        mh.train(mh.Specification(strategy=Plain(), workers=2, rounds=1), task=task(), out=tmp_path / "run")
