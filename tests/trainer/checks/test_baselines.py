"""A run that ends no better than its untrained model, or than guessing, says so."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import Processes, RunView, Specification, Task, lab
from manyhands.cli.main import main
from manyhands.learner.scores.evaluation import Evaluation
from manyhands.plugins.tabular.model import TableModel
from manyhands.runs.guessing import POOR_RESULT
from manyhands.tasks.samples.schema import Column, Schema
from manyhands.trainer.checks import baselines

pytestmark = pytest.mark.usefixtures("judged")

INPUTS = torch.randn(1200, 2, generator=torch.Generator().manual_seed(0))
CLASSES, AMOUNTS = (INPUTS[:, 0] > 0.5).long(), 10 + INPUTS[:, :1]


def pretrained() -> nn.Module:
    layer = nn.Linear(2, 1)
    layer.load_state_dict({"weight": torch.tensor([[1.0, 0.0]]), "bias": torch.tensor([10.0])})
    return layer


def regression(model: Any, tests: int, shift: float = 0, **code: Any) -> Task:
    train, test = (INPUTS[:64], AMOUNTS[:64] + shift), (INPUTS[:tests], AMOUNTS[:tests])
    return Task(model=model, train=train, test=test, **(code or {"loss": F.mse_loss}))


def step(model: nn.Module, batch: Any) -> torch.Tensor:
    return F.mse_loss(model(batch[0]), batch[1])


def classification(targets: torch.Tensor, **options: Any) -> Task:
    return Task(model=lambda: nn.Linear(2, 2), train=(INPUTS[:64], targets[:64]), test=(INPUTS, CLASSES), **options)


def error(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs.argmax(1) != targets).float().mean()


def recall(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs.argmax(1)[targets == 0] == 0).float().mean()


def weighted() -> Task:
    """The model finds the rare class, at the cost of false alarms that make it less accurate than guessing."""
    data = INPUTS, (INPUTS[:, 0] > 1.7).long()
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 50.0]), reduction="none")
    return Task(model=lambda: nn.Linear(2, 2), train=(data[0][:200], data[1][:200]), test=data, loss=loss)


def tokens() -> Task:
    """Each token is predicted from itself. Four of five are the same, so the entropy is 0.5004."""
    text = (torch.arange(1000) % 5 == 0).long().view(50, 20)

    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())

    def model() -> nn.Module:
        return nn.Embedding.from_pretrained(torch.zeros(2, 2), freeze=False)

    return Task(model=model, train=(text, text), test=(text, text), loss=loss)


def at_sites(rmse: float) -> str:
    """The warning of a server, which has only the schema of a table."""
    schema = Schema(target=Column(name="y", mean=10, std=2), inputs=(Column(name="x"),))
    task = TableModel("linear", schema).task("table/linear")
    final = Evaluation(samples=1, loss_sum=None, metrics=task.metrics, sums={"RMSE": rmse**2})
    server: Any = SimpleNamespace(task=task)
    return baselines.poor_result(final, {"test_RMSE": 2.3}, server, torch.zeros(2), lambda: final)


def test_a_server_of_sites_knows_the_error_of_the_mean() -> None:
    assert "always guessing the mean gives 2." in at_sites(2.1)
    assert not at_sites(1.9)


MEAN = f"always guessing the mean gives {(AMOUNTS[:100] - AMOUNTS[:64].mean()).square().mean():.4g}"
CASES = {
    "good classes": (lambda: classification(CLASSES), 0.3, ""),
    "good amounts": (lambda: regression(lambda: nn.Linear(2, 1), 1200), 0.1, ""),
    "wrong classes": (
        lambda: classification(1 - CLASSES),
        0.3,
        f"always guessing '0' gives {100 - 100 * CLASSES.float().mean():.1f} %",
    ),
    "own metric": (lambda: classification(1 - CLASSES, metrics=error), 0.3, f"gives {CLASSES.float().mean():.4g}"),
    "too slow": (lambda: regression(lambda: nn.Linear(2, 1), 100), 1e-4, MEAN),
    "too slow, own step": (lambda: regression(lambda: nn.Linear(2, 1), 100, step=step), 1e-4, MEAN),
    "class weights": (weighted, 0.03, ""),
    "good recall": (lambda: classification(CLASSES, metrics=recall), 0.3, ""),
    "good tokens": (tokens, 1.0, ""),
    "tokens too slow": (tokens, 1e-3, "the frequencies of the classes gives 0.5004"),
    "spoilt": (lambda: regression(pretrained, 100, 0.3), 0.1, "the untrained model gives 0."),
    "spoilt, many tests": (lambda: regression(pretrained, 1200, 0.3), 0.1, "the untrained model gives 0."),
    "spoilt, own step": (lambda: regression(pretrained, 1200, 5, step=step), 0.1, "the untrained model gives 0."),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_poor_result_is_told(case: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    task, lr, words = CASES[case]
    specification = Specification(workers=2, epochs=1, batch_size=2, lr=lr, optimizer="sgd:momentum=0")
    run = lab.train(specification, task=task(), out=tmp_path / "run", quiet=True)
    for lines in (RunView.read(run).warnings, capsys.readouterr().err.splitlines()):
        assert [POOR_RESULT in line and words in line for line in lines] == [True] * bool(words)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train --cluster processes", "train --strategy zero", "compare --strategy fedper"])
def test_the_terminal_and_the_report_have_it(command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = "--task mnist-mini/mlp --samples 20 --workers 2 --epochs 1 --lr 1e-12"
    assert main([*command.split(), *options.split(), "--out", str(tmp_path / "out")]) == 0
    assert POOR_RESULT in capsys.readouterr().err
    assert main(["report", str(tmp_path / "out"), "--out", str(tmp_path / "page.html")]) == 0
    assert POOR_RESULT in (tmp_path / "page.html").read_text()


@pytest.mark.slow
def test_a_process_does_not_take_its_trained_weights_for_the_untrained_ones(tmp_path: Path) -> None:
    specification = Specification(strategy="single", cluster=Processes(), epochs=5, lr=0.3, batch_size=8)
    run = RunView.read(lab.train(specification, task=classification(CLASSES), out=tmp_path, quiet=True))
    assert run.history[0]["completed"], "the test set must be too large for an evaluation before the training"
    assert not run.warnings
