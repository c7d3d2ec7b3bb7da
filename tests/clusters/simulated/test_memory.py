"""Only clients who are at work have weights: counted are vectors in memory as large as a model."""

import gc
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pytest
import torch
from torch import Tensor, nn

from manyhands import lab
from manyhands.clusters.simulated import sharing
from manyhands.clusters.simulated.collective_calls import Arrival, CollectiveCalls
from manyhands.clusters.simulated.executors import executor
from manyhands.nodes.message import Tensors
from manyhands.optim.optimizers import AdamW
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from manyhands.nodes.node import Node

COHORT, ROUNDS = 4, 6


def dense() -> nn.Module:
    return nn.Linear(37, 3)


def convolutional() -> nn.Module:
    return nn.Sequential(nn.Unflatten(1, (1, 37)), nn.Conv1d(1, 2, 37), nn.Flatten(), nn.Linear(2, 3))


def numbers(model: Callable[[], nn.Module]) -> int:
    return sum(parameter.numel() for parameter in model().parameters())


@pytest.fixture
def nothing_before() -> None:
    """What was in memory before is passed over by ``gc``: else each count would take as long as a run."""
    gc.collect()
    gc.freeze()


def vectors(size: int) -> int:
    """How many vectors there are of so many numbers: of whole ones, whatever views there are of them."""
    gc.collect()
    storages = [thing.untyped_storage() for thing in gc.get_objects() if type(thing) in (Tensor, nn.Parameter)]
    return len({storage.data_ptr() for storage in storages if storage.nbytes() == 4 * size})


@dataclass(frozen=True, kw_only=True)
class Watched(FedAvg):
    """Counts when a client is through with its steps."""

    counts: ClassVar[list[int]] = []
    size: int = 0

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        reply = await super().client(node, received)
        self.counts.append(vectors(self.size))
        return reply


def count(model: Callable[[], nn.Module], clients: int, folder: Path, every: int) -> tuple[list[int], list[int]]:
    """Vectors at work, and at each rest, of a run with so many clients and a cohort of four."""
    inputs = torch.randn(2 * clients, 37, generator=torch.Generator().manual_seed(0))
    targets = torch.arange(2 * clients) % 3
    task = Task(model=model, train=(inputs, targets), test=(inputs[:3], targets[:3]))
    specification = Specification(
        strategy=Watched(fraction=COHORT / clients, size=numbers(model)),
        workers=clients,
        rounds=ROUNDS,
        batch_size=1,
        evaluate_every=every,
        cluster=Simulated(threads=1),
    )
    resting: list[int] = []
    Watched.counts.clear()
    lab.train(specification, task=task, out=folder, observer=lambda _: resting.append(vectors(numbers(model))))
    return list(Watched.counts), resting


@pytest.mark.usefixtures("nothing_before")
@pytest.mark.parametrize(("model", "every"), [(dense, 1), (convolutional, ROUNDS)])
def test_weights_are_as_many_as_clients_at_work(model: Callable[[], nn.Module], every: int, tmp_path: Path) -> None:
    """However many clients there are, and however many of them have had their turn."""
    few, many = (count(model, clients, tmp_path / str(clients), every) for clients in (20, 200))
    assert len(few[0]) == len(many[0]) == COHORT * ROUNDS
    assert max(many[0]) <= max(few[0]) + 1, "the thread may be replacing its gradient when it is counted"
    assert max(many[1]) == max(few[1])
    assert max(many[0]) <= 3 * COHORT + 12, "a message, weights and a change for each at work, and what stays"
    assert max(many[0][COHORT:]) <= max(many[0][-2 * COHORT :]) + 1, "none is left behind from round to round"


@pytest.mark.usefixtures("nothing_before")
def test_all_reduce_of_a_large_model_needs_no_more_vectors_for_more_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "LARGE", 0)
    monkeypatch.setattr(sharing, "WORTH_SHARING", 0)
    counts: dict[int, list[int]] = {3: [], 8: []}
    gradient = executor.Executor._gradient

    def counting(computing: executor.Executor, node: "Node", *others: Any) -> tuple[Tensor, Tensor]:
        found = gradient(computing, node, *others)
        if node.rank == node.workers[-1]:
            counts[len(node.workers)].append(vectors(numbers(dense)))
        return found

    monkeypatch.setattr(executor.Executor, "_gradient", counting)
    for workers in counts:
        data = torch.randn(2 * workers, 37), torch.arange(2 * workers) % 3
        specification = Specification(
            workers=workers, epochs=1, batch_size=1, optimizer=AdamW(), kernels="torch", cluster=Simulated(threads=1)
        )
        lab.train(specification, task=Task(model=dense, train=data, test=data), out=tmp_path / str(workers))
    assert counts[3] == counts[8] == [4, 6], "initial and present weights, the sum, a gradient; then two moments"


@pytest.mark.usefixtures("nothing_before")
def test_a_worker_of_diloco_needs_only_its_weights_and_its_optimizer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a plain loop: one anchor and one velocity serve all, and no update waits for the others."""
    monkeypatch.setattr(executor, "LARGE", 0)
    counts: dict[int, int] = {}
    conclude = CollectiveCalls._conclude

    def counting(calls: CollectiveCalls, arrivals: list[Arrival]) -> None:
        counts[len(arrivals)] = vectors(numbers(dense))
        conclude(calls, arrivals)

    monkeypatch.setattr(CollectiveCalls, "_conclude", counting)
    for workers in (3, 8):
        data = torch.randn(2 * workers, 37), torch.arange(2 * workers) % 3
        options = {"epochs": 1, "batch_size": 1, "kernels": "torch", "cluster": Simulated(threads=1)}
        specification = Specification(strategy="diloco:period=1", workers=workers, **options)
        lab.train(specification, task=Task(model=dense, train=data, test=data), out=tmp_path / str(workers))
    assert counts[8] - counts[3] == 5 * 3, "weights and two moments for each"


def test_clients_that_only_waited_are_not_in_the_checkpoint(tmp_path: Path) -> None:
    """And come back from it as if they were."""

    class Interrupt:
        def __call__(self, row: dict[str, Any]) -> None:
            if row["completed"] == 2:
                raise KeyboardInterrupt

    inputs = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    targets = (inputs[:, 0] > 0).long()
    task = Task(model=lambda: nn.Linear(4, 2), train=(inputs, targets), test=(inputs, targets))
    specification = Specification(
        strategy=FedAvg(fraction=0.1), workers=30, rounds=4, batch_size=2, cluster=Simulated(jitter=0.2)
    )
    whole = lab.train(specification, task=task, out=tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, task=task, out=tmp_path / "broken", observer=Interrupt())
    saved, _ = next(RunFolder(tmp_path / "broken").read_checkpoints())
    assert saved["completed"] == 1
    assert len(saved["nodes"]) == 1 + 3, "the server, and three clients who took part in the first round"
    assert saved["cluster"]["nodes"] == 31
    lab.resume(tmp_path / "broken", task=task)
    for name in ("model.safetensors", "history.jsonl", "ledger.json"):
        assert (tmp_path / "broken" / name).read_bytes() == (whole / name).read_bytes()


def test_a_ledger_of_many_has_a_line_for_each(tmp_path: Path) -> None:
    inputs, targets = torch.randn(300, 4, generator=torch.Generator().manual_seed(0)), torch.arange(300) % 2
    task = Task(model=lambda: nn.Linear(4, 2), train=(inputs, targets), test=(inputs, targets))
    specification = Specification(strategy=FedAvg(fraction=0.01), workers=300, rounds=2, batch_size=2)
    folder = lab.train(specification, task=task, out=tmp_path / "run")
    text = (folder / "ledger.json").read_text()
    content = json.loads(text)
    assert [node["rank"] for node in content["nodes"]] == list(range(301))
    assert len(text.splitlines()) == 301 + 2
    assert len(text) < 1000 * 301
