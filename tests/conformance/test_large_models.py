"""What the simulation does to save memory changes no bit, no byte and no time. Here, every model counts as large."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from table import FAST, VARIANTS, Run, craft, specify, task_of, train
from torch import nn
from toys import Dropped, Normed, Plain, toy

from manyhands import lab
from manyhands.clusters.simulated import executor, simulation
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.runtime import Runtime
from manyhands.experiment.specification import Specification
from manyhands.nodes.message import Tensors
from manyhands.strategies import FedAvg
from manyhands.tasks.task import Task
from manyhands.training.lora import Lora

if TYPE_CHECKING:
    from manyhands.nodes.node import Node

Both = Callable[[Specification, Task], tuple[Run, Run]]
UNEVEN = Simulated(jitter=0.3, slow=("0:3",), threads=2)
"""workers do not finish in the order of their ranks"""


def save_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(executor, "LARGE", 0)


@pytest.fixture
def both(tmp_path: Path) -> Both:
    """A run in which every node has copies of its own, and one that saves as much memory as possible."""

    def runs(specification: Specification, task: Task) -> tuple[Run, Run]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(simulation, "only_reads_broadcasts", lambda _: False)
            plain = train(specification, task, tmp_path / "plain")
        with pytest.MonkeyPatch.context() as patch:
            save_memory(patch)
            return plain, train(specification, task, tmp_path / "frugal")

    return runs


def content(run: Run) -> dict[str, bytes]:
    """All files, also the checkpoints and the trace, except the one with the date."""
    files = [file for file in run.folder.rglob("*") if file.is_file() and file.name != "run.json"]
    return {str(file.relative_to(run.folder)): file.read_bytes() for file in files}


@pytest.mark.fast_cases(*FAST)
@pytest.mark.parametrize("variant", [variant for variant in VARIANTS if ":" not in variant or variant in FAST])
def test_saving_memory_changes_nothing(variant: str, both: Both) -> None:
    specification = specify(variant, workers=4, cluster=UNEVEN, optimizer=craft(variant), evaluate_early=False)
    plain, frugal = both(specification, task_of(variant, Normed, 64))
    assert content(frugal) == content(plain)


@dataclass(frozen=True, kw_only=True)
class Scribbling(FedAvg):
    """The same as its parent, but it computes the reply in the message that it has got."""

    async def client(self, node: "Node", received: Tensors) -> Tensors:
        (weights,) = received
        node.weights = weights
        await node.train(self.batches(node))
        return (weights.neg_().add_(node.weights),)


def test_your_own_strategy_may_change_what_it_receives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_memory(monkeypatch)
    own, built_in = (
        train(specify(one, workers=3), toy(samples=48), tmp_path / type(one).__name__)
        for one in (Scribbling(), FedAvg())
    )
    assert own.weights.equal(built_in.weights)


def layers() -> nn.Module:
    return Plain().layers


@pytest.mark.parametrize(("model", "copies"), [(layers, 1), (Dropped, 1), (Plain, 3)])
def test_learners_share_a_frozen_backbone_unless_own_code_runs_side_by_side(
    model: Callable[[], nn.Module], copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_memory(monkeypatch)
    runtime = Runtime(lab.prepare(specify("fedavg", workers=2, lora=Lora(2)), toy(model, 16)))
    computing = executor.Executor(runtime, threads=2)
    learners = [computing.learner, *computing._spare]
    computing.close()
    for tensors in zip(*(learner.state.frozen() for learner in learners), strict=True):
        assert len({tensor.data_ptr() for tensor in tensors}) == copies
    assert len(learners[0].state.frozen()) >= 4
    assert len({learner.initial_weights.data_ptr() for learner in learners}) == 1


def test_a_shared_backbone_changes_nothing(both: Both) -> None:
    plain, frugal = both(specify("fedavg", workers=3, lora=Lora(2), cluster=UNEVEN), toy(layers, 48))
    assert content(frugal) == content(plain)
