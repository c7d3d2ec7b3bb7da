"""The account of memory finds all that a strategy keeps, and agrees with what real processes allocate."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import process_peaks
import pytest
import torch
from pool import ProcessPool
from table import Run, specify, train
from torch import Tensor, nn

from manyhands import Strategy, Task
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.zoo.models.llama import llama
from manyhands.runs.memory import memory_at_peak, peak_bytes
from manyhands.tasks.next_token import next_character

NUMBERS, WORKERS = 100_000, 3
GLOBAL: dict[int, Any] = {}


def small_task() -> Task:
    inputs = torch.randn(8 * WORKERS * 3, 4, generator=torch.Generator().manual_seed(0))
    samples = inputs, (inputs[:, 0] > 0).long()
    return Task(model=partial(nn.Linear, 4, 2), train=samples, test=samples)


def in_closure(_: Node, tensor: Tensor) -> Callable[[], Tensor]:
    return lambda: tensor


def in_optimizer(_: Node, tensor: Tensor) -> torch.optim.Optimizer:
    """Half of the numbers are a parameter, and half its momentum."""
    half = tensor[: NUMBERS // 2].clone()
    half.grad = torch.ones_like(half)
    optimizer = torch.optim.SGD([half], momentum=0.9)
    optimizer.step()
    optimizer.zero_grad()
    return optimizer


def in_graph(_: Node, tensor: Tensor) -> Tensor:
    return (tensor * torch.ones(1, requires_grad=True)).sum()


def in_generator(_: Node, tensor: Tensor) -> object:
    return (tensor for _ in range(1))


HIDING_PLACES: dict[str, Callable[[Node, Tensor], object]] = {
    "nowhere": lambda node, tensor: None,
    "local": lambda node, tensor: tensor,
    "twice": lambda node, tensor: [tensor, tensor[:5], tensor.numpy()],
    "kept": lambda node, tensor: node.kept("more", tensor) is None,
    "closure": in_closure,
    "attribute of the node": lambda node, tensor: setattr(node, "more", tensor),
    "global": lambda node, tensor: GLOBAL.update({node.rank: tensor}),
    "deque": lambda node, tensor: deque([{"a": (tensor,)}]),
    "view": lambda node, tensor: tensor[:1],
    "NumPy": lambda node, tensor: tensor.numpy().copy()[:1],
    "bytes": lambda node, tensor: tensor.numpy().tobytes(),
    "list": lambda node, tensor: tensor[: NUMBERS // 2].tolist(),
    "optimizer": in_optimizer,
    "graph": in_graph,
    "generator": in_generator,
}


@dataclass(frozen=True, kw_only=True)
class Hiding(Strategy):
    place: str = "nowhere"

    async def worker(self, node: Node) -> None:
        _hidden = HIDING_PLACES[self.place](node, torch.zeros(NUMBERS))
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch))


@pytest.mark.slow
@pytest.mark.parametrize("place", HIDING_PLACES)
def test_each_worker_counts_what_it_keeps_once(place: str, tmp_path: Path) -> None:
    GLOBAL.clear()
    run = train(specify(Hiding(place=place), WORKERS, epochs=1), small_task(), tmp_path / "run")
    expected = 0 if place == "nowhere" else 4 * NUMBERS
    assert [peak_bytes(node) for node in run.ledger["nodes"]] == pytest.approx([expected] * WORKERS, abs=1000)
    if place == "optimizer":
        assert memory_at_peak(run.ledger["nodes"][0])["optimizer"] == pytest.approx(expected / 2, abs=100)


class Leaking(Strategy):
    async def worker(self, node: Node) -> None:
        leak = []
        async for batch in node.batches():
            leak.append(torch.zeros(NUMBERS))
            dropped = torch.zeros(100 * NUMBERS)
            del dropped
            node.step(await node.mean_gradient(batch))


@pytest.mark.slow
def test_a_leak_counts_until_the_last_step(tmp_path: Path) -> None:
    run = train(specify(Leaking(), WORKERS, epochs=4), small_task(), tmp_path / "run")
    assert memory_at_peak(run.ledger["nodes"][0])["kept"] == 12 * 4 * NUMBERS


class ShardedMomentum(Strategy):
    """ZeRO-1 with an optimizer of torch."""

    async def worker(self, node: Node) -> None:
        shards = node.parameters.tensor_split(len(node.workers))
        own, sizes = shards[node.place], [len(shard) for shard in shards]
        optimizer = torch.optim.SGD([own], lr=node.lr, momentum=0.9)
        async for batch in node.batches():
            own.grad = await node.reduce_scatter(await node.gradient(batch))
            optimizer.step()
            node.applied("optimizer")
            torch.cat(await node.all_gather(own, sizes), out=node.parameters)


def measured(strategy: Any, pool: ProcessPool, folder: Path, **shape: int) -> tuple[Run, list[int]]:
    """Take three steps, and return the run with the peak of each process."""
    text = torch.randint(64, (3 * 2 * 2, 65), generator=torch.Generator().manual_seed(0))
    samples = text[:, :-1], text[:, 1:]
    task = Task(
        model=partial(llama, 64, 64, **shape), train=samples, test=(text[:1, :-1], text[:1, 1:]), loss=next_character
    )
    specification = specify(strategy, 2, optimizer=AdamW(), lr=1e-3, batch_size=2, epochs=1)
    pool.call(process_peaks.begin)
    run = pool.train(replace(specification, evaluate_early=False, kernels="torch"), task, folder)
    return run, pool.call(process_peaks.peak_of_second_step)


@pytest.fixture(scope="module")
def fixed_buffers(pool: Callable[[int], ProcessPool], tmp_path_factory: pytest.TempPathFactory) -> int:
    """What a process has whatever the model is: the memory that it shares with the others."""
    run, peaks = measured("all-reduce", pool(2), tmp_path_factory.mktemp("tiny") / "run", layers=1, width=16)
    return peaks[0] - peak_bytes(run.ledger["nodes"][0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    ["all-reduce", "zero:stage=1", "zero:stage=3", "pipeline:micro_batches=2", "tensor-parallel", ShardedMomentum()],
    ids=str,
)
def test_real_processes_allocate_what_the_account_says(
    strategy: Any, pool: Callable[[int], ProcessPool], fixed_buffers: int, tmp_path: Path
) -> None:
    run, peaks = measured(strategy, pool(2), tmp_path / "run", layers=6, width=256)
    counted, allocated = max(map(peak_bytes, run.ledger["nodes"])), max(peaks) - fixed_buffers
    print(f"{strategy}: counted {counted / 1e6:.1f} MB, allocated {allocated / 1e6:.1f} MB")
    assert counted == pytest.approx(allocated, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "zero:stage=3,overlap=true", ShardedMomentum()], ids=str)
def test_the_simulation_has_the_account_of_real_processes(
    strategy: Any, pool: Callable[[int], ProcessPool], tmp_path: Path
) -> None:
    specification, task = specify(strategy, 2, epochs=1), replace(small_task(), model=two_layers)
    runs = train(specification, task, tmp_path / "simulated"), pool(2).train(specification, task, tmp_path / "real")
    simulated, real = ([node["memory_in_step"] for node in run.ledger["nodes"]] for run in runs)
    assert simulated == real


def two_layers() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
