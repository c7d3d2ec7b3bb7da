"""Programs whose annotations name what only a type checker imports. Since Python 3.14, they need no quotes."""

import subprocess
from pathlib import Path

import pytest

import forked

PROGRAM = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from safetensors.torch import load_file
from torch import nn

import manyhands as mh

if TYPE_CHECKING:
    from torch import Tensor
    from manyhands import Node


class Net(nn.Module):
    last: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layer(inputs)


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs, targets)


def hits(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs.argmax(1) == targets).float().mean()


@dataclass(frozen=True, kw_only=True)
class Averaging(mh.Strategy):
    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            node.step(await node.all_reduce(await node.gradient(batch)))


torch.manual_seed(0)
data = torch.randn(32, 4), torch.arange(32) % 2
task = mh.Task(model=Net, train=data, test=data, loss=loss, metrics={"hits": hits})
weights = []
for cluster in ("simulated", "processes"):
    run = mh.Specification(strategy=Averaging(), workers=2, batch_size=8, epochs=1, cluster=cluster)
    weights.append(load_file(mh.train(run, task=task, out=cluster) / "model.safetensors"))
torch.testing.assert_close(*weights)
"""


@pytest.mark.slow
def test_a_task_and_a_strategy_train_on_both_clusters(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(PROGRAM)
    done = subprocess.run([*forked.python(), "mine.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "NameError" not in done.stderr
