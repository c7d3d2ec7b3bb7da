"""Models that several workers hold together: the same training, with the memory, bytes and times of the papers."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from pool import ProcessPool
from table import CRAFT, Interrupt, Run, distance, specify, train
from torch import Tensor, nn
from toys import Deep, ShallowDropped, toy

from manyhands import lab
from manyhands.clusters.simulated.dry_run import DryRun
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.plugins.zoo.models.text import gpt
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.layers.shares import columns, rows
from manyhands.tasks.next_token import next_character
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.utils.errors import UserError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

EVERYWHERE = Mesh(data=2, pipeline=2, tensor=2)
CASES: dict[str, tuple[str, Mesh]] = {
    "all axes": ("all-reduce", EVERYWHERE),
    "shares of the optimizer": ("zero:stage=1", EVERYWHERE),
    "outer steps": ("diloco:period=3", EVERYWHERE),
    "shares of four": ("slow-momentum:period=3", Mesh(data=2, tensor=4)),
    "chunks": ("pipeline:schedule=interleaved,micro_batches=4", Mesh(data=2, pipeline=4)),
    "late gradients": ("pipeline:schedule=zero-bubble,micro_batches=4", Mesh(data=4, pipeline=2)),
}
"""strategies for eight workers that hold several blocks, or shares of them, of several copies"""


def undivided(strategy: str, mesh: Mesh, workers: int, **options: Any) -> Any:
    """The same training by as many workers as there are copies, each of which has a whole model."""
    variant = "all-reduce" if strategy.startswith("pipeline") else strategy
    return specify(variant, workers // mesh.holders, batch_size=4 * mesh.holders, **options)


SPARING = {"decay_norms_and_biases": False, "clip_norm": 0.5}
OPTIMIZERS = {"sgd": SGD(momentum=0.9, weight_decay=0.01, **SPARING), "adamw": AdamW(**SPARING)}


@pytest.mark.parametrize(
    ("case", "optimizer"),
    [(case, "adamw" if case == "shares of the optimizer" else "sgd") for case in CASES],
)
def test_workers_with_parts_are_workers_with_whole_models(case: str, optimizer: str, tmp_path: Path) -> None:
    """Four steps with momentum, weight decay, and a limit for the norm of the gradient."""
    strategy, mesh = CASES[case]
    options = {"optimizer": OPTIMIZERS[optimizer], "lr": 0.05 if optimizer == "sgd" else 0.01, "epochs": 1}
    parts = train(specify(strategy, 8, mesh=mesh, batch_size=4, **options), toy(Deep, 128), tmp_path / "parts")
    whole = train(undivided(strategy, mesh, 8, **options), toy(Deep, 128), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6
    assert parts.history[-1]["samples"] == whole.history[-1]["samples"] >= 128
    assert parts.history[-1]["consensus"] == pytest.approx(whole.history[-1]["consensus"], rel=1e-3, abs=1e-6)


class Stateful(nn.Sequential):
    """With batch statistics, and with dropout whose numbers depend on its place in the model."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(6, 8), nn.BatchNorm1d(8), Dropout(0.3))
        self.extend([nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), Dropout(0.3), nn.Linear(8, 3)])


@pytest.mark.parametrize("variant", ["tensor-parallel", "pipeline:micro_batches=1", "zero:stage=3"])
def test_dropout_and_batch_statistics_are_those_of_the_whole_model(variant: str, tmp_path: Path) -> None:
    workers = 1 if variant.startswith("zero") else 2
    parts = train(specify(variant, workers, batch_size=16 // workers), toy(Stateful, 32), tmp_path / "parts")
    whole = train(specify("all-reduce", 1, batch_size=16), toy(Stateful, 32), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6


def test_a_resumed_run_is_uninterrupted(tmp_path: Path) -> None:
    specification = specify("zero:stage=1", 4, mesh=Mesh(data=2, pipeline=2), optimizer=CRAFT)
    whole = train(specification, toy(ShallowDropped, 64), tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, toy(ShallowDropped, 64), tmp_path / "broken", observer=Interrupt(2))
    assert Run(lab.resume(tmp_path / "broken", task=toy(ShallowDropped, 64))).files() == whole.files()


def test_processes_agree(pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    """``test_layouts`` has the meshes with a pipeline."""
    specification = specify("zero:stage=1", 4, mesh=Mesh(data=2, tensor=2), optimizer=CRAFT)
    simulated = train(specification, toy(Deep, 48), tmp_path / "simulated")
    real = pool(4).train(specification, toy(Deep, 48), tmp_path / "real")
    assert distance(simulated.weights, real.weights) <= 1e-6
    for ours, theirs in zip(simulated.ledger["nodes"], real.ledger["nodes"], strict=True):
        assert [ours[key] for key in ("bytes_sent", "to", "memory")] == [
            theirs[key] for key in ("bytes_sent", "to", "memory")
        ]


# ---- language models

CONTEXT, CHARACTERS, WIDTH, LAYERS = 6, 5, 8, 2


def small_gpt() -> nn.Module:
    return gpt(CONTEXT, CHARACTERS, layers=LAYERS, heads=4, width=WIDTH)


def text() -> Task:
    texts = torch.arange(128 * (CONTEXT + 1)).view(128, -1).square() % 11 % CHARACTERS
    samples = texts[:, :-1], texts[:, 1:]
    return Task(model=small_gpt, train=samples, test=samples, loss=next_character)


@pytest.mark.parametrize("mesh", [Mesh(pipeline=2, tensor=2), Mesh(tensor=4)])
def test_a_language_model_whose_workers_share_heads(mesh: Mesh, tmp_path: Path) -> None:
    options = {"optimizer": SGD(momentum=0.9), "epochs": 1, "lr": 0.1}
    parts = train(specify("all-reduce", 4, mesh=mesh, batch_size=8, **options), text(), tmp_path / "parts")
    whole = train(specify("all-reduce", 1, batch_size=32, **options), text(), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6


def test_each_layer_of_a_transformer_has_four_all_reduces(tmp_path: Path) -> None:
    """Two forward and two backward, each of two messages, with a number for each character and unit."""
    result = lab.dry_run(specify("tensor-parallel", 2, epochs=1, batch_size=8), task=text())
    sums = 128 // 16 * LAYERS * 4
    assert result.ledgers[0].messages_sent == 2 * sums
    assert result.ledgers[0].bytes_sent == sums * 16 * CONTEXT * WIDTH * 4


# ---- pipelines of equal blocks

STAGES, PARTS = 4, 8


class Even(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(*(layer for _ in range(2 * STAGES) for layer in (nn.Linear(64, 64), nn.Tanh())))


def far(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().mean(1)


@cache
def pipeline(schedule: str) -> DryRun:
    """A step whose micro-batches take a while, on a network that takes no time."""
    inputs = torch.zeros(1, 64).expand(2**15, -1)
    task = Task(model=Even, train=(inputs, inputs), test=(inputs[:1], inputs[:1]), loss=far)
    cluster = Simulated(bandwidth="100000Gbit/s", latency="1ns")
    options = {"epochs": 1, "batch_size": 2**15 // STAGES, "cluster": cluster}
    return lab.dry_run(specify(f"pipeline:schedule={schedule},micro_batches={PARTS}", STAGES, **options), task=task)


@pytest.mark.parametrize(
    ("schedule", "bubble"), [("gpipe", 1.0), ("1f1b", 1.0), ("interleaved", 1 / 2), ("zero-bubble", 1 / 3)]
)
def test_workers_wait_as_long_as_the_papers_say(schedule: str, bubble: float) -> None:
    """(p − 1) / m of the time that they compute, half of that with two chunks, a third with late gradients."""
    result = pipeline(schedule)
    computing = result.ledgers[0].compute / 1e9
    assert result.seconds / computing - 1 == pytest.approx(bubble * (STAGES - 1) / PARTS, rel=0.05)


def test_what_stages_hold_for_the_backward_pass() -> None:
    """Of m micro-batches with gpipe; of one for each stage from here on with 1f1b."""
    held = {
        name: [ledger.memory["activations"] for ledger in pipeline(name).ledgers.values()] for name in ("gpipe", "1f1b")
    }
    (each,) = {size // PARTS for size in held["gpipe"]}
    assert held["1f1b"] == [each * (STAGES - stage) for stage in range(STAGES)]


# ---- ZeRO


def test_what_workers_send_and_hold_if_they_share_the_weights() -> None:
    """Table 1 and section 7 of the paper: 2, 2, 2 and 3 times the parameters; and a share of more with each stage."""
    variants = ["all-reduce", "zero:stage=1", "zero:stage=2", "zero:stage=3"]
    options = {"epochs": 1, "batch_size": 60, "optimizer": SGD(momentum=0.9)}
    runs = [lab.dry_run(specify(variant, 4, **options), task=toy(Deep)) for variant in variants]
    blocks = [4 * sum(p.numel() for p in block.parameters()) for block in Deep()]
    whole, largest, share = sum(blocks), max(blocks), sum(blocks) / 4
    assert [sum(run.ledgers[rank].bytes_sent for rank in range(4)) for run in runs] == [
        times * 3 * whole for times in (2, 2, 2, 3)
    ]
    memory = [run.ledgers[3].memory for run in runs]
    close = {"abs": 4 * len(blocks)}
    assert [each["optimizer"] for each in memory] == pytest.approx([whole, share, share, share], **close)
    assert [each["gradients"] for each in memory] == pytest.approx(
        [whole, whole, largest + share, largest + share], **close
    )
    assert [each["weights"] for each in memory] == pytest.approx(
        [whole, whole + share, whole + share, largest + share], **close
    )


def changing() -> nn.Module:
    """A model whose activations change their inputs in place."""
    hidden = [layer for _ in range(3) for layer in (nn.Linear(8, 8), nn.ReLU(inplace=True))]
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(inplace=True), *hidden, nn.Linear(8, 3))


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("strategy", ["pipeline", "tensor-parallel", "zero:stage=3"])
def test_activations_in_place_and_bfloat16(strategy: str, precision: str, tmp_path: Path) -> None:
    data = toy(samples=64)
    task = Task(model=changing, train=data.train, test=data.train)
    run = train(specify(strategy, workers=2, precision=precision), task, tmp_path / "run")
    assert run.history[-1]["test_loss"] < run.history[0]["test_loss"]


# ---- models that are not all trained, have weights twice, or bring modules of their own


class PartlyFrozen(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        self[2].requires_grad_(False)


@pytest.mark.parametrize("strategy", ["tensor-parallel", "pipeline:schedule=zero-bubble"])
def test_frozen_weights_stay_as_they_are(strategy: str, tmp_path: Path) -> None:
    parts = train(specify(strategy, 2, batch_size=8), toy(PartlyFrozen, 32), tmp_path / "parts")
    whole = train(specify("all-reduce", 1, batch_size=16), toy(PartlyFrozen, 32), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6


class Tied(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))
        self[2].weight = self[0].weight


def test_workers_cannot_split_blocks_that_share_weights(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="blocks 0 and 2 of the model share weights"):
        train(specify("tensor-parallel", 2), toy(Tied), tmp_path / "run")


def test_batch_norm_needs_two_samples_in_each_accumulated_micro_batch(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="Some batches have a single sample"):
        train(specify("pipeline", 2, batch_size=4, accumulate=2), toy(Stateful), tmp_path / "run")


class Block(nn.Module):
    """A module that workers can share, with a dropout that each part makes anew."""

    def __init__(self, hidden: int = 8) -> None:
        super().__init__()
        self.up, self.dropout, self.down = nn.Linear(6, hidden), nn.Dropout(0.1), nn.Linear(hidden, 6)

    def forward(self, x: Tensor) -> Tensor:
        changed: Tensor = self.down(self.dropout(self.up(x).tanh()))
        return changed

    def share(self, place: int, ways: int) -> "Block":
        part = Block(8 // ways)
        part.up, part.down = columns(self.up, place, ways), rows(self.down, place, ways)
        return part


class Own(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(Block(), nn.Linear(6, 3))


def test_shared_modules_of_your_own_can_have_dropout(tmp_path: Path) -> None:
    run = train(specify("tensor-parallel", 2, epochs=1), toy(Own), tmp_path / "run")
    assert run.history[-1]["test_loss"] < run.history[0]["test_loss"]


class Inplace(nn.Module):
    """Changes its inputs first."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 8)

    def forward(self, x: Tensor) -> Tensor:
        changed: Tensor = self.layer(x.tanh_())
        return changed


class Doubled(nn.Linear):
    """A dense layer that is more than that."""

    def forward(self, x: Tensor) -> Tensor:
        return 2 * super().forward(x)


class Unusual(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(6, 8), Inplace(), nn.Linear(8, 8), nn.Tanh(), Doubled(8, 8))
        self.extend([nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)])


@pytest.mark.parametrize("strategy", ["tensor-parallel", "pipeline"])
def test_blocks_that_change_their_inputs_or_are_only_nearly_dense(strategy: str, tmp_path: Path) -> None:
    parts = train(specify(strategy, 2, batch_size=8), toy(Unusual, 32), tmp_path / "parts")
    whole = train(specify("all-reduce", 1, batch_size=16), toy(Unusual, 32), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6


def test_a_last_batch_that_is_not_full(tmp_path: Path) -> None:
    """17 samples are one batch and one more sample."""
    parts = train(specify("pipeline", 2, batch_size=8), toy(Deep, 17), tmp_path / "parts")
    whole = train(specify("all-reduce", 1, batch_size=16), toy(Deep, 17), tmp_path / "whole")
    assert distance(whole.weights, parts.weights) <= 1e-6


def test_a_worker_with_fewer_samples_than_micro_batches(tmp_path: Path) -> None:
    """Workers gather the weights for each micro-batch, so all must have the same number of them."""
    specification = specify("zero", 4, epochs=1, accumulate=4, batch_size=4, partition=PARTITIONS.parse("quantity:0.3"))
    assert min(map(len, lab.prepare(specification, toy(Deep, 60)).split.train)) < 4
    assert train(specification, toy(Deep, 60), tmp_path / "run").history[-1]["completed"] == 1
