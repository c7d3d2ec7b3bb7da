"""Processes that share one GPU, an emulated one: they end with the weights of a simulation on the processor."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from jobs import normed
from safetensors.torch import load_file
from torch import Tensor

from emulated_gpu import faults, turn_on
from manyhands import lab
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

OPTIONS = Processes(threads=1)


def squares() -> Task:
    images = torch.randint(0, 256, (120, 1, 8, 8), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    targets = images.float().mean((1, 2, 3)).argsort() % 4
    return Task(model=normed, train=(images, targets), test=(images, targets), mean=(0.5,), std=(0.3,))


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPool]:
    with ProcessPool(4, OPTIONS) as pool:
        pool.call(turn_on)
        yield pool


def weights(run: Path) -> Tensor:
    return torch.cat([tensor.flatten().double() for tensor in load_file(run / "model.safetensors").values()])


@pytest.mark.parametrize(
    "strategy",
    ["all-reduce", "all-reduce:collective=ring", "fedavg:secure=true", "gossip", "parameter-server", "push-sum"],
)
def test_workers_that_share_a_gpu(
    strategy: str, pool: ProcessPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulated = Specification(
        strategy=parse_strategy(strategy), cluster=Simulated(threads=1), workers=3, epochs=2, batch_size=16, seed=1
    )
    expected = weights(lab.train(simulated, task=squares(), out=tmp_path / "simulated"))
    monkeypatch.setattr("manyhands.utils.pytorch.device.gpu_count", lambda: 1)  # all that the launcher asks of the GPU
    real = replace(simulated, cluster=OPTIONS, device="cuda")
    run = lab.train(real, task=squares(), out=tmp_path / "real", pool=pool)
    assert RunFolder(run).read_run()["device"] == {"chosen": "cuda", "why": "asked for"}
    assert float((weights(run) - expected).norm() / expected.norm()) < 1e-5
    assert pool.call(faults) == [[]] * 4
