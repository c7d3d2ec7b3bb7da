"""Dry runs of strategies written for the simulated cluster alone; those of all others are in tests/conformance."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from scripted import Scripted, make_task, simulate

from manyhands import lab
from manyhands.clusters.simulated.dry_run import DryRun
from manyhands.clusters.simulated.dry_run import dry_run as run_outline
from manyhands.clusters.simulated.loop import Loop
from manyhands.learner.mesh import Mesh
from manyhands.nodes.node import Node
from manyhands.optim.optimizers import AdamW, Muon
from manyhands.strategies import STRATEGIES, AllReduce, Strategy, parse_strategy
from manyhands.tasks.registry import outline_task
from manyhands.tasks.shapes import without_weights
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.heterogeneity import UniformFactors
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError


def dry_run(strategy: Strategy, workers: int = 2) -> DryRun:
    return lab.dry_run(Specification(strategy=strategy, workers=workers, batch_size=8, epochs=1), task=make_task())


class Everything(Scripted):
    """All effects, and tensors of the strategy's own."""

    async def worker(self, node: Node) -> None:
        other = 1 - node.rank
        async for _ in node.epochs():
            while await node.next_shared_step() is not None:
                batch = node.next_batch()
                inputs, targets = await node.load(batch)
                self.seen.append((inputs.shape, inputs.dtype, targets.shape, targets.dtype))
                gradient = await node.gradient(batch)
                self.seen.append((gradient.shape, gradient.dtype, gradient.is_meta, node.weights.is_meta))
                node.step(gradient)
                node.weights = await node.all_reduce(node.weights)
                await node.train([batch])
                await node.send(other, inputs, targets, torch.zeros(5), tag=3)
                message = await node.receive(other)
                self.seen.append([(tensor.shape, tensor.dtype) for tensor in message])
                node.state["kept"] = message.tensors[2] + 1
                await node.mean_gradient(node.next_batch())
                self.seen.append(await node.poll())


@pytest.mark.slow
def test_a_strategy_sees_shapes_and_types_as_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = dry_run(Everything())
    seen, Everything.seen = Everything.seen, []
    assert not [*tmp_path.iterdir()]  # nothing is written
    ledger = simulate(Everything(), tmp_path / "run")
    assert len(seen) == len(Everything.seen) > 0
    for dry, real in zip(seen, Everything.seen, strict=True):
        if isinstance(dry, tuple) and len(dry) == 4 and isinstance(dry[2], bool):
            assert dry[:2] == real[:2]
            assert dry[2:] == (True, True)
            assert real[2:] == (False, False)
        else:
            assert dry == real
    assert result.seconds == ledger["seconds"]


def test_strategies_that_need_values_get_an_error() -> None:
    class Curious(Scripted):
        async def worker(self, node: Node) -> None:
            async for _ in node.epochs():
                if (await node.gradient(node.next_batch())).norm() > 1:
                    pass

    with pytest.raises(RunError, match=r"^__bool__ needs the values of a tensor"):
        dry_run(Curious())


def test_a_dry_run_notices_a_deadlock() -> None:
    class Waiting(Scripted):
        async def worker(self, node: Node) -> None:
            async for _ in node.epochs():
                await node.receive_any()

    with pytest.raises(RunError, match=r"deadlock in scripted: node 0 waits for any node at test_dry_run\.py:"):
        dry_run(Waiting())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "pipeline", "tensor-parallel", "zero:stage=1"])
@pytest.mark.linux
def test_a_dry_run_needs_no_memory_for_the_weights(strategy: str) -> None:
    """This model has 105 million parameters."""
    import resource

    task = outline_task("shakespeare/gpt:layers=2,width=2048")
    specification = Specification(strategy=parse_strategy(strategy), workers=2, batch_size=4, epochs=1, samples=16)
    parameters = sum(parameter.numel() for parameter in without_weights(task.model).parameters())
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    result = lab.dry_run(specification, task=task)
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 < 2 * parameters  # half of the weights
    held = [ledger.memory["weights"] for ledger in result.ledgers.values()]
    whole = 4 * parameters
    assert sum(held) == pytest.approx({"all-reduce": 2, "zero:stage=1": 3}.get(strategy, 1) * whole, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "mesh"),
    [
        ("all-reduce", Mesh(4)),
        ("all-reduce", Mesh(2, 2)),
        ("all-reduce", Mesh(2, 1, 2)),
        ("pipeline:schedule=interleaved", Mesh(2, 2, 2)),
        ("zero:stage=1", Mesh(2, 2, 2)),
        ("zero:stage=2", Mesh(4)),
        ("zero:stage=3", Mesh(4)),
    ],
)
def test_one_worker_can_stand_for_all_that_do_the_same(strategy: str, mesh: Mesh) -> None:
    workers = mesh.copies * mesh.holders
    specification = Specification(
        strategy=parse_strategy(strategy), mesh=mesh, workers=workers, batch_size=8, epochs=2, samples=24 * workers
    )
    outline = lab.outline(specification, outline_task("addition/gpt:layers=3,width=16,heads=2"))
    whole, short = run_outline(outline), run_outline(replace(outline, alike=True))
    assert len(short.ledgers) == mesh.pipeline
    assert short.ledgers == {rank: whole.ledgers[rank] for rank in short.ledgers}
    assert short.rows == whole.rows  # with the bytes of all workers


SYMMETRIC = [
    "all-reduce",
    "all-reduce:collective=ring",
    "all-reduce:compression=top-k:0.1",
    "all-reduce:collective=tree",
]


@pytest.mark.parametrize(
    "strategy", [*SYMMETRIC, *(name for name, kind in STRATEGIES.items() if kind.symmetric is True)]
)
def test_workers_that_do_the_same_are_simulated_once(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The times and the traffic of each are those of a simulation with all of them."""
    specification = Specification(strategy=parse_strategy(strategy), workers=6, batch_size=8, epochs=2)
    seen: list[int] = []
    original = Loop.run

    def count(self: Loop) -> None:
        seen.append(len(self.simulated))
        original(self)

    monkeypatch.setattr(Loop, "run", count)
    short = lab.dry_run(specification, task=make_task(96))
    monkeypatch.setattr("manyhands.clusters.simulated.dry_run._all_alike", lambda *given: False)
    assert short == lab.dry_run(specification, task=make_task(96))
    assert seen == [1, 6]


@dataclass(frozen=True, kw_only=True)
class Lazy(AllReduce):
    """One worker keeps all others waiting."""

    async def worker(self, node: Node) -> None:
        if node.rank == 1:
            await node.sleep(5)
        await super().worker(node)


def test_a_strategy_of_your_own_may_treat_workers_differently() -> None:
    specification = Specification(strategy=Lazy(), workers=3, batch_size=8, epochs=1)
    assert lab.dry_run(specification, task=make_task(48)).seconds > 5


@pytest.mark.parametrize(
    "uneven", [{"slow": ("1:2",)}, {"jitter": 0.1}, {"cpus": 0.5}, {"links": UniformFactors(1, 2)}]
)
def test_uneven_workers_are_all_simulated(uneven: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    specification = Specification(workers=3, batch_size=8, epochs=1, cluster=Simulated(**uneven))
    dry = lab.dry_run(specification, task=make_task(48))
    monkeypatch.setattr("manyhands.clusters.simulated.dry_run._all_alike", lambda *given: False)
    assert dry == lab.dry_run(specification, task=make_task(48))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "fedavg"])
def test_the_matrix_products_of_muon_take_time(strategy: str) -> None:
    length = {"rounds": 1} if strategy == "fedavg" else {"epochs": 1}
    run = Specification(strategy=parse_strategy(strategy), workers=2, batch_size=3000, **length)  # a single step
    task = outline_task("mnist-mini/mlp")
    muon, adamw = (lab.dry_run(replace(run, optimizer=one), task=task).seconds for one in (Muon(), AdamW()))
    assert muon - adamw == pytest.approx(5 * 3 * 2 * 200**3 / 3e10, rel=0.05)  # one hidden matrix of 200 · 200
