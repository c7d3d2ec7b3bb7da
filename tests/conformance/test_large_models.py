"""What the simulation does to save memory changes no bit, no byte and no time. Here, every model counts as large."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import torch
from table import ON_DATA, Interrupt, Run, craft, specify, task_of, train
from torch import Tensor, nn
from toys import Dropped, Normed, Plain, Spared, toy

from manyhands import lab
from manyhands.clusters.simulated import sharing, simulation
from manyhands.clusters.simulated.executors import executor
from manyhands.learner.lora import Lora
from manyhands.nodes.faults import FAULTS, Crash
from manyhands.nodes.message import Tensors
from manyhands.optim.optimizers import SGD, AdamW, FromTask
from manyhands.optim.schedule import Cosine
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce, FedAvg
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch import spill

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

if TYPE_CHECKING:
    from manyhands.nodes.node import Node

Both = Callable[[Specification, Task], tuple[Run, Run]]
UNEVEN = Simulated(jitter=0.3, slow=("0:3",), threads=2)
"""workers do not finish in the order of their ranks"""


def save_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(executor, "LARGE", 0)
    patch.setattr(sharing, "WORTH_SHARING", 0)
    patch.setattr(spill, "LEAST", 4)
    patch.setattr(spill, "BUSY", -1)
    patch.setattr(simulation, "plan_memory", lambda _, folder, __: (None, spill.Spill(folder, room=0, short=True)))


@pytest.fixture
def both(tmp_path: Path) -> Both:
    """A run in which every node has copies of its own, and one that saves as much memory as possible."""

    def runs(specification: Specification, task: Task) -> tuple[Run, Run]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(simulation, "only_reads_broadcasts", lambda _: False)
            patch.setattr(simulation, "share_outer_steps", lambda _: False)
            plain = train(specification, task, tmp_path / "plain")
        with pytest.MonkeyPatch.context() as patch:
            save_memory(patch)
            return plain, train(specification, task, tmp_path / "frugal")

    return runs


def content(run: Run) -> dict[str, bytes]:
    """All files, also the checkpoints and the trace, except the one with the date."""
    files = [file for file in run.folder.rglob("*") if file.is_file() and file.name != "run.json"]
    return {str(file.relative_to(run.folder)): file.read_bytes() for file in files}


HOLD_ALIKE = ("single", "alone", "fedbn", "fednova", "fedrep", "peer-gradients", "post-local-sgd")
"""they keep and change only the vectors that fedavg, fedper, all-reduce or local-sgd do"""


@pytest.mark.parametrize(
    "variant", [*(name for name in ON_DATA if name not in HOLD_ALIKE), "parameter-server:consistency=async"]
)
def test_saving_memory_changes_nothing(variant: str, both: Both) -> None:
    specification = specify(variant, workers=3, cluster=UNEVEN, optimizer=craft(variant), evaluate_early=False)
    plain, frugal = both(specification, task_of(variant, Normed, 48))
    assert content(frugal) == content(plain)
    assert RunFolder(frugal.folder).read_run()["spilled"]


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


# ---- one replica for identical workers


class Clamping(Plain):
    """Changes its own weights, but only for one sample of the toy task."""

    def forward(self, inputs: Tensor) -> Tensor:
        bias = self.get_parameter("layers.2.bias")
        if self.training and len(inputs) == 7 and inputs[:, 0].max() > 2.95:
            bias.data.clamp_(-0.01, 0.01)
        return super().forward(inputs)


def with_adam(model: Callable[[], nn.Module]) -> Task:
    return replace(
        toy(model, 84),
        optimizer=lambda module: torch.optim.Adam(module.parameters()),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5),
    )


@pytest.fixture
def spared_steps(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each step of a worker with a replica, whether another worker had taken it."""
    spared, is_new_step = [], sharing.Replica.is_new_step

    def noting(*arguments: Any) -> bool:
        spared.append(not is_new_step(*arguments))
        return not spared[-1]

    monkeypatch.setattr(sharing.Replica, "is_new_step", noting)
    return spared


def identical(variant: str = "all-reduce", **options: Any) -> Specification:
    """Three workers take eight steps."""
    usual = {"cluster": UNEVEN, "optimizer": AdamW(clip_norm=0.5), "schedule": Cosine(), "batch_size": 7}
    return specify(variant, workers=3, **usual | options)


SHARED = {
    "known layers": (identical(), toy(layers, 84), 16),
    "own class": (identical(), toy(Plain, 84), 16),
    "no state": (identical(optimizer=SGD()), toy(layers, 84), 16),
    "unused parameters": (identical(), toy(Spared, 84), 16),
    "ring": (identical("all-reduce:collective=ring"), toy(Plain, 84), 16),
    "optimizer of torch": (identical(optimizer=FromTask()), with_adam(Plain), 16),
    "wrong labels": (identical(faults=(FAULTS.parse("label-flip:1"),)), toy(Plain, 84), 16),
    "crash": (identical(faults=(Crash("0@step:2", "rejoin@step:5"),)), toy(Plain, 84), 13),
    "batch norm": (identical(), toy(Normed, 84), 0),
    "compression": (identical("all-reduce:compression=top-k:0.3"), toy(Plain, 84), 0),
}


@pytest.mark.parametrize("case", SHARED)
def test_a_shared_replica_changes_nothing(case: str, both: Both, spared_steps: list[bool]) -> None:
    specification, task, spared = SHARED[case]
    plain, frugal = both(specification, task)
    assert content(frugal) == content(plain)
    assert sum(spared_steps) == spared


def test_a_worker_whose_model_changes_its_weights_leaves_the_replica(both: Both, spared_steps: list[bool]) -> None:
    plain, frugal = both(identical(), toy(Clamping, 84))
    assert content(frugal) == content(plain)
    assert plain.history[-1]["consensus"] > 1e-3
    assert 0 < sum(spared_steps) < 16


@pytest.mark.parametrize("model", [Plain, Clamping])
def test_after_a_checkpoint_only_identical_workers_share(
    model: type[nn.Module], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spared_steps: list[bool]
) -> None:
    task = toy(model, 84)
    whole = train(identical(), task, tmp_path / "whole")
    save_memory(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        train(identical(), task, tmp_path / "broken", observer=Interrupt(2))
    spared_steps.clear()
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()
    assert (sum(spared_steps) == 8) == (model is Plain)


def test_workers_with_your_own_strategy_or_optimizer_never_share(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass(frozen=True, kw_only=True)
    class OwnStrategy(AllReduce):
        pass

    @dataclass(frozen=True, kw_only=True)
    class OwnOptimizer(SGD):
        pass

    class OwnAdam(torch.optim.Adam):
        pass

    def share(task: Task, **options: Any) -> bool:
        return sharing.stay_identical(lab.prepare(replace(identical(), **options), task))

    save_memory(monkeypatch)
    task = toy(layers, 84)
    assert share(task)
    assert not share(task, strategy=OwnStrategy())
    assert not share(task, optimizer=OwnOptimizer())
    assert not share(replace(task, optimizer=lambda module: OwnAdam(module.parameters())), optimizer=FromTask())


# ---- one outer state for the workers of DiLoCo

OUTER = {
    **{name: identical(f"diloco:period=3,compression={name}") for name in ("none", "int8")},
    "slices": identical("diloco:period=3,compression=int8:reduce=slices"),
    "top-k": identical("diloco:period=3,compression=top-k:0.3"),
    "powersgd": identical("diloco:period=3,compression=powersgd:2"),
    "first worker returns": identical("diloco:period=2", faults=(Crash("0@step:3", "rejoin@step:5"),)),
    "crash before any exchange": identical("diloco:period=3", faults=(Crash("1@step:1", "rejoin@step:2"),)),
}


@pytest.mark.parametrize("case", OUTER)
def test_a_shared_outer_state_changes_nothing(case: str, both: Both) -> None:
    plain, frugal = both(OUTER[case], toy(Normed, 84))
    assert content(frugal) == content(plain)
