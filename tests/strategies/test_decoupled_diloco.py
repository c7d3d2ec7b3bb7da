from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from manyhands import Simulated, Specification, Task, train
from manyhands.nodes.node import Node
from manyhands.strategies import parse_strategy

pytestmark = pytest.mark.slow

RUN = Specification(strategy=parse_strategy("decoupled-diloco:period=25"), workers=4, batch_size=8, epochs=3)


def assert_variances_are_those_of_the_data(run: Specification, folder: Path) -> None:
    inputs = 0.1 * torch.randn(1600, 4, generator=torch.Generator().manual_seed(0))
    samples = inputs, (inputs[:, 0] > 0).long()
    task = Task(model=lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)), train=samples, test=samples)
    weights = load_file(train(run, task=task, out=folder) / "model.safetensors")
    torch.testing.assert_close(weights["0.running_var"], inputs.var(0), rtol=0.5, atol=0)


def test_late_workers_do_not_make_variances_negative(tmp_path: Path) -> None:
    assert_variances_are_those_of_the_data(replace(RUN, cluster=Simulated(slow=("0:4",))), tmp_path / "run")


def test_a_late_server_does_not_make_variances_negative(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It finds two reports of each worker: of the first period, and of the rest of the training."""
    broadcast = Node.broadcast

    async def broadcast_and_sleep(node: Node, *arguments: Any, **options: Any) -> None:
        await broadcast(node, *arguments, **options)
        await node.sleep(10)

    monkeypatch.setattr(Node, "broadcast", broadcast_and_sleep)
    assert_variances_are_those_of_the_data(RUN, tmp_path / "run")


def test_two_reports_of_a_worker_count_as_one(tmp_path: Path) -> None:
    """The server waits for the second worker, which takes one step. The first has sent its last report by then.

    So it makes no difference after how many steps the first worker sent its first report.
    """
    found = []
    for period in (5, 1000):
        strategy = parse_strategy(f"decoupled-diloco:period={period},quorum=1")
        cluster = Simulated(slow=("1:100000",))
        run = Specification(task="mnist-mini/logistic", strategy=strategy, cluster=cluster, workers=2, epochs=1)
        found.append(load_file(train(run, out=tmp_path / str(period)) / "model.safetensors"))
    torch.testing.assert_close(*found)


class Marking(nn.Linear):
    """Its statistic is 0 at first, and 1 after any training pass."""

    def __init__(self) -> None:
        super().__init__(4, 2)
        self.register_buffer("mark", torch.zeros(1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.mark.fill_(1)
        return super().forward(inputs)


def test_missing_workers_count_with_the_statistics_of_the_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broadcast, answers = Node.broadcast, []

    async def note_and_broadcast(node: Node, workers: Any, *tensors: torch.Tensor, **options: Any) -> None:
        if tensors:
            answers.append((len(workers), float(node.buffers)))
        await broadcast(node, workers, *tensors, **options)

    monkeypatch.setattr(Node, "broadcast", note_and_broadcast)
    samples = torch.eye(4).repeat(32, 1), torch.arange(128) % 2
    strategy = parse_strategy("decoupled-diloco:period=2,grace=0")
    run = replace(RUN, strategy=strategy, epochs=1, cluster=Simulated(slow=("0:4",)))
    train(run, task=Task(model=Marking, train=samples, test=samples), out=tmp_path)
    assert answers[0][0] < 4
    expected = 0.0
    for reporting, mark in answers:
        expected = (reporting + (4 - reporting) * expected) / 4
        assert mark == pytest.approx(expected)
