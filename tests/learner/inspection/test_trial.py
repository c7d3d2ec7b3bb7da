"""A model that does not fit its data is found before a run begins."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from manyhands import Specification, lab
from manyhands.cli.main import main
from manyhands.learner.inspection.profiling import try_model
from manyhands.strategies import parse_strategy
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError


class Counting(nn.Linear):
    """Works on no meta device, because it looks at values."""

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs) * (1 + (inputs.sum().item() > 0))


def task(model: nn.Module, features: int = 6, samples: int = 40) -> Task:
    data = torch.randn(samples, features), torch.arange(samples) % 3
    return Task(model=lambda: model, train=data, test=data, name="mine")


def normed() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))


@pytest.mark.parametrize("model", [normed(), Counting(6, 3)])
def test_a_model_that_fits(model: nn.Module) -> None:
    own, state = task(model), torch.random.get_rng_state()
    try_model(own, 2)
    assert torch.random.get_rng_state().equal(state)


@pytest.mark.parametrize("layer", [nn.Linear, Counting])
def test_a_model_that_takes_other_inputs(layer: type[nn.Linear]) -> None:
    with pytest.raises(UserError, match=r"mine does not take a batch of shape \[2, 6\]: .*2x6 and 5x3"):
        try_model(task(layer(5, 3)), 2)


def test_a_model_with_another_number_of_classes() -> None:
    message = r"^the model of mine returns \[2, {}\] for 2 samples, but it must return \[2, 3\]"
    with pytest.raises(UserError, match=message.format(2)):
        try_model(task(nn.Linear(6, 2)), 2)
    with pytest.raises(UserError, match=message.format(5)):
        try_model(replace(task(nn.Linear(6, 5)), classes=("a", "b", "c")), 2)
    assert len(lab.prepare(Specification(), task(nn.Linear(6, 5))).task.classes) == 5, "the data need not have all"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "samples", "batch", "single"),
    [("single", 33, 8, True), ("single", 32, 8, False), ("all-reduce", 33, 8, True), ("all-reduce", 37, 8, False),
     ("data-parallel", 33, 8, True), ("fedavg", 36, 8, True), ("fedavg:local_steps=2", 36, 8, False),
     ("fedsgd", 36, 8, True), ("all-reduce", 40, 1, True)],
)  # fmt: skip
def test_batch_norm_and_a_last_batch_of_one_sample(
    strategy: str, samples: int, batch: int, single: bool, tmp_path: Path
) -> None:
    """Refused before the run if, and only if, it would fail."""
    length = {"rounds": 1} if "local_steps" in strategy else {"epochs": 1}
    specification = Specification(
        strategy=parse_strategy(strategy), workers=1 if strategy == "single" else 4, batch_size=batch, **length
    )
    if single:
        with pytest.raises(UserError, match=r"batch of shape \[1, 6\].*Some batches have a single sample"):
            lab.train(specification, task=task(normed(), samples=samples), out=tmp_path / "run")
    else:
        lab.train(specification, task=task(normed(), samples=samples), out=tmp_path / "run")
    assert (tmp_path / "run").exists() == (not single)


@pytest.mark.slow
def test_the_command_ends_with_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(
        "import torch\nfrom manyhands import Task\n"
        "data = torch.zeros(20, 28, 28), torch.arange(20) % 10\n"
        "digits = Task(model=lambda: torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(100, 10)), "
        "train=data, test=data)\n"
    )
    for command in (["train"], ["compare", "--strategy", "single", "gossip"]):
        assert main([*command, "--task", "mine.py:digits"]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert "[2, 28, 28]" in line
        assert "2x784 and 100x10" in line
    assert [path.name for path in tmp_path.iterdir() if path.name != "__pycache__"] == ["mine.py"]


@pytest.mark.slow
def test_a_model_that_was_trained_can_be_evaluated(tmp_path: Path) -> None:
    """Evaluation knows nothing of workers and batches: with one worker, the last batch would have one sample."""
    own = task(normed(), samples=33)
    specification = Specification(workers=3, batch_size=8, epochs=1)
    assert lab.evaluate(lab.train(specification, task=own, out=tmp_path / "run"), task=own).loss > 0
