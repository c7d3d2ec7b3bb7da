"""A site whose task is not quite that of the server is refused, or both sides say so."""

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from federation import NAMES, TRAIN, Federation, events, finish, in_thread, network, own, specified
from torch import Tensor, nn

from briefed import summary
from manyhands import Metric, Node, RunView, Task, lab
from manyhands.learner.state import mark
from manyhands.optim.optimizers import FromTask
from manyhands.plugins.sites import comparison
from manyhands.plugins.sites.experiments import with_names
from manyhands.report.findings.sites import site_tables
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg
from manyhands.trainer.experiment import Experiment


class Net(nn.Module):
    def __init__(self, kind: type = nn.ReLU, drop: float = 0.1, shift: float = 1.0, scale: float = 1.0) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 3), kind(), nn.Dropout(drop))
        self.register_buffer("shift", shift * torch.arange(6.0))
        self.register_buffer("scale", torch.tensor(scale), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.body(inputs - self.shift) * self.scale


class Copy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        vars(self).update(vars(Net()))

    def forward(self, inputs):  # type: ignore[no-untyped-def]
        """Names, comments and layout do not count."""
        return self.body((inputs) - (self.shift)) * self.scale


class Plus(Copy):
    def forward(self, inputs: Tensor) -> Tensor:
        return self.body(inputs + self.shift) * self.scale


@dataclass(frozen=True, kw_only=True)
class Halved(FedAvg):
    def update(self, node: Node, mean: Any, clients: Any) -> None:
        self.apply(node, mean[0], 0.5)


def compared(strategy: Any = None, **changes: Any) -> Any:
    """What a site with these changes finds."""
    usual = {
        "model": Net,
        "loss": nn.CrossEntropyLoss(),
        "optimizer": lambda model: torch.optim.Adam(model.parameters()),
        "classes": ("a", "b", "c"),
    }
    specification = specified("fedavg", optimizer=FromTask())
    server = Experiment(specification, own("north", **usual, mean=(0.0,) * 6, std=(1.0,) * 6))
    site = Experiment(replace(specification, strategy=strategy or FedAvg()), replace(server.task, **changes))
    module = mark(site.task.model(), {"shift": False, "scale": False})
    descriptions = comparison.describe(site, module), comparison.describe(server, Net())
    return comparison.objection(*descriptions, module) or comparison.differences(*descriptions, module)


@pytest.mark.slow
def test_another_model_is_refused() -> None:
    assert "'body.1' is Tanh at the site, and ReLU at the server" in compared(model=partial(Net, nn.Tanh))
    assert "the buffer 'shift'" in compared(model=partial(Net, shift=1.01))
    assert "its classes differ from those of the server" in compared(classes=("b", "a", "c"))


@pytest.mark.slow
def test_other_differences_are_named() -> None:
    assert compared(model=partial(Net, drop=0.5)) == ["model"]
    for model in (partial(Net, scale=2.0), Plus):
        assert "they compute other outputs" in compared(model=model)
    for loss in (nn.CrossEntropyLoss(torch.arange(3.0)), nn.CrossEntropyLoss(label_smoothing=0.1), nn.NLLLoss()):
        assert compared(loss=loss) == ["loss"]
    assert compared(optimizer=lambda model: torch.optim.Adam(model.parameters(), weight_decay=0.1)) == ["optimizer"]
    assert compared(scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1)) == ["optimizer"]
    assert compared(metrics=[Metric(name="size", of=lambda outputs, targets: outputs.sum(1))]) == ["metrics"]
    assert compared(mean=None, std=None) == ["normalisation"]
    assert compared(Halved()) == ["strategy"]


@pytest.mark.slow
def test_what_computes_the_same_is_no_difference() -> None:
    assert compared(model=Copy) == compared(model=partial(Net, shift=1 + 1e-6)) == compared(classes=3) == []
    assert compared(optimizer=lambda net: torch.optim.Adam(net.parameters(), lr=1e-3)) == compared(loss=None) == []


class Folders(torch.utils.data.TensorDataset):
    classes = ("dog", "fox")


def test_classes_that_a_site_lacks_do_not_silently_shift_the_others() -> None:
    data = Folders(TRAIN["north"][0], TRAIN["north"][1] % 2)
    given = Task(model=network, train=data, test=data)
    assert with_names(lab.prepare(specified("fedavg"), given).task, given).classes == ("dog", "fox", "2")


@pytest.mark.slow
def test_a_site_numbers_its_classes_like_the_server(tmp_path: Path) -> None:
    inputs, targets = TRAIN["north"][0], TRAIN["north"][1] % 2
    classes, weights = ("cat", "dog", "fox"), []
    for name, data in {"named": Folders(inputs, targets), "numbered": (inputs, targets + 1)}.items():
        federation = Federation(tmp_path / name, NAMES[:1])
        task = Task(model=network, train=data, test=data, classes=classes if name == "numbered" else ())
        server = partial(federation.serve, task=Task(model=network, classes=classes))
        finish(in_thread(server, specified("fedavg", 1, workers=1)), federation.join("north", task))
        weights.append(RunFolder(federation.out).read_model())
    torch.testing.assert_close(*weights)


@pytest.mark.slow
def test_both_sides_say_what_differs_and_the_site_all_that_leaves(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    federation = Federation(tmp_path, NAMES[:1])
    size = Metric(name="size", of=lambda outputs, targets: outputs.sum(1), higher_is_better=True)
    site = federation.join("north", own("north", validation=TRAIN["south"], metrics=[size]))
    finish(in_thread(federation.serve, specified("fedavg", 1, workers=1)), site)
    told, differs = capsys.readouterr().err, "differs from the server in its metrics"
    assert f"warning: north {differs}" in told
    assert f"north {differs}" in events(federation.out)
    assert site_tables(RunView.read(federation.out))[0].rows[0][-1] == differs
    assert "16 statistics that it collects from the data" in told
    assert "loss and accuracy and size on 9 test and 12 validation samples" in told


@pytest.mark.slow
def test_the_server_and_a_site_each_say_what_they_know(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation = Federation(tmp_path, NAMES[:1])
    federation.train(specified("fedavg", 1, workers=1, kernels="torch"))
    optimizer = ("optimizer", "sgd, lr 0.05; no scheduler")
    assert summary(capsys.readouterr().err) == [
        ("data", "22 training and 9 test samples at this site; 3 classes"),
        ("inputs", "not scaled by the run"),
        ("metric", "accuracy, higher is better; the loss of a batch is a mean"),
        optimizer,
        ("device", "cpu, fp32, PyTorch's kernels (asked for)"),
        ("data", "22 training samples at 1 site"),
        ("metric", "accuracy, higher is better"),
        optimizer,
        ("device", "fp32; each site chooses its device and kernels"),
    ]
    assert RunView.read(federation.out).record["understood"]["scaling"] is None
