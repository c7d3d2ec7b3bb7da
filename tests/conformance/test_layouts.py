"""The layouts in which people train language models: each takes the steps of a plain loop, and sends what it should."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from pool import ProcessPool
from small_llama import CONTEXT, LAYERS, SAMPLES, TOKENS, WIDTH, llama_task
from table import CRAFT, Interrupt, Run, distance, flat, initial_module, specify, train
from torch import Tensor, nn

from emulated_gpu import emulated_gpu
from manyhands import Specification, StartingPoint, Task, lab
from manyhands.learner.mesh import Mesh
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.trainer.options.cluster import Simulated

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

BATCH = 16
"""samples in a step of all workers"""
STEPS = SAMPLES // BATCH


def layout(strategy: str, data: int = 1, pipeline: int = 1, tensor: int = 1, **options: Any) -> Specification:
    workers = data * pipeline * tensor
    size = BATCH // workers // options.get("accumulate", 1)
    mesh = Mesh(data, pipeline, tensor)
    return specify(strategy, workers, mesh=mesh, batch_size=size, optimizer=CRAFT, **({"epochs": 1} | options))


def plain_loop(run: Specification, task: Task) -> tuple[Tensor, Tensor]:
    """The weights before and after one worker has taken the steps of a run."""
    assert run.mesh
    copies = specify("all-reduce", run.mesh.copies, batch_size=BATCH // run.mesh.copies)
    model, point = initial_module(copies, task), StartingPoint(copies, task)
    before = flat(model.state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01)
    for _ in range(STEPS):
        inputs, targets = map(torch.cat, zip(*map(point.batch, range(copies.size)), strict=True))
        optimizer.zero_grad()
        assert task.loss
        task.loss(model(inputs), targets).mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return before, flat(model.state_dict())


def error(run: Run, specification: Specification, task: Task) -> float:
    """How far the run is from the plain loop, relative to how far that has gone."""
    before, after = plain_loop(specification, task)
    return distance(after - before, run.weights - before)


def accounts(run: Run) -> list[Any]:
    return [(node["bytes_sent"], node["to"], node["memory"]) for node in run.ledger["nodes"]]


ALL: dict[str, Any] = {"sequence_parallel": True, "recompute": "full"}
LAYOUTS = {
    "everything": layout("zero:stage=1", 2, 2, 2, accumulate=2, micro_batch=3, **ALL),
    "tensor": layout("tensor-parallel", tensor=2),
    "only the head": layout("pipeline", pipeline=4, tensor=2),
    "chunks": layout("pipeline:schedule=interleaved", pipeline=2, tensor=2, micro_batch=4, **ALL),
    "chunks of one worker": layout("pipeline:schedule=interleaved,micro_batches=2"),
    "late gradients": layout("pipeline:schedule=zero-bubble,micro_batches=4", pipeline=2, tensor=2, **ALL),
    "pipeline": layout("pipeline:schedule=zero-bubble,micro_batches=2", 2, 2, recompute="full"),
    "zero 2": layout("zero:stage=2,overlap=true", 2, accumulate=2),
    "zero 3": layout("zero:stage=3,overlap=true", 4, recompute="full"),
    "zero 3 and tensor": layout("zero:stage=3,overlap=true", 2, tensor=2, accumulate=2, **ALL),
}


@pytest.mark.parametrize(("case", "tied"), [*((case, True) for case in LAYOUTS), ("zero 3 and tensor", False)])
def test_a_llama_trains_as_in_a_plain_loop(case: str, tied: bool, tmp_path: Path) -> None:
    """A dry run knows its time, bytes and memory."""
    specification, task = LAYOUTS[case], llama_task(tied=tied)
    run, dry = train(specification, task, tmp_path / "run"), lab.dry_run(specification, task=task)
    assert error(run, specification, task) <= 1e-4
    assert accounts(run) == [
        (one["bytes_sent"], one["to"], one["memory"]) for one in map(Ledger.to_json, dry.ledgers.values())
    ]
    assert run.history[-1]["seconds"] == pytest.approx(dry.seconds)


def smoothed(outputs: Tensor, targets: Tensor) -> Tensor:
    losses = F.cross_entropy(outputs.mT, targets, ignore_index=IGNORED, reduction="none", label_smoothing=0.2)
    return losses.mean(1)


def test_the_vocabulary_stays_whole_for_another_loss(tmp_path: Path) -> None:
    specification, task = layout("tensor-parallel", tensor=2), replace(llama_task(), loss=smoothed)
    assert error(train(specification, task, tmp_path / "run"), specification, task) <= 1e-4


def test_processes_agree(pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    cases = [
        *(LAYOUTS[case] for case in ("chunks", "zero 3 and tensor")),
        layout("zero:stage=1", 2, 2, accumulate=2, wire="bf16"),
        layout("all-reduce", 4, wire="bf16", recompute="full"),
    ]
    for number, specification in enumerate(cases):
        simulated = train(specification, llama_task(), tmp_path / f"simulated {number}")
        real = pool(4).train(specification, llama_task(), tmp_path / f"real {number}")
        assert error(real, specification, llama_task()) <= (1e-4 if specification.wire == "fp32" else 0.03)
        assert accounts(real) == accounts(simulated)


def test_a_gpu_refuses_nothing(tmp_path: Path) -> None:
    """The emulation unties weights when it moves them."""
    specification = layout("zero:stage=3,overlap=true", 2, tensor=2, wire="bf16", **ALL)
    task = llama_task(tied=False, layers=1)
    with emulated_gpu("cuda") as gpu:
        run = train(replace(specification, device="cuda"), task, tmp_path / "run")
    assert not gpu.faults
    assert error(run, specification, task) <= 0.03


def test_a_resumed_run_is_uninterrupted(tmp_path: Path) -> None:
    specification = layout("zero:stage=3,overlap=true", 2, tensor=2, wire="bf16", epochs=2, **ALL)
    task = llama_task(layers=1)
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "broken", observer=Interrupt(1))
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()


# ---- 16 bits on the wire


def ledgers(specification: Specification, task: Task | None = None) -> list[Ledger]:
    return list(lab.dry_run(specification, task=task or llama_task()).ledgers.values())


@pytest.mark.parametrize(
    ("strategy", "data", "pipeline"),
    [("all-reduce", 2, 1), ("all-reduce:collective=ring", 4, 1), ("zero:stage=3", 2, 1), ("pipeline", 1, 2)],
)
def test_the_wire_halves_the_bytes_and_only_rounds(strategy: str, data: int, pipeline: int, tmp_path: Path) -> None:
    exact = layout(strategy, data, pipeline)
    specification = replace(exact, wire="bf16")
    run = train(specification, llama_task(), tmp_path / "run")
    assert 1e-4 < error(run, specification, llama_task()) <= 0.03
    sent = [node["bytes_sent"] for node in run.ledger["nodes"]]
    assert sent == [one.bytes_sent for one in ledgers(specification)]
    norms = 4 * STEPS * 2  # for clipping, which stay exact
    assert sent == pytest.approx([one.bytes_sent / 2 for one in ledgers(exact)], abs=norms)


# ---- what workers that split layers send and hold


@pytest.mark.parametrize(("wire", "width"), [("fp32", 4), ("bf16", 2)])
def test_the_sums_of_megatron(wire: str, width: int) -> None:
    """Four for each layer, one for the embedding, one for the head; the loss needs three numbers for each token.

    Recomputation repeats two of the four. Sequence parallelism sends as much, and the gradients of the norms. It also
    gathers the gradient of the embedding, and the inputs of the head.
    """
    usual = replace(layout("tensor-parallel", tensor=2, wire=wire), optimizer=None)
    hidden, loss = SAMPLES * CONTEXT * WIDTH * width, SAMPLES * CONTEXT * 3 * 4
    assert ledgers(usual)[0].bytes_sent == (4 * LAYERS + 2) * hidden + loss
    assert ledgers(replace(usual, recompute="full"))[0].bytes_sent == (6 * LAYERS + 2) * hidden + loss
    norms = STEPS * (2 * LAYERS + 1) * WIDTH * 4
    assert ledgers(replace(usual, sequence_parallel=True))[0].bytes_sent == (4 * LAYERS + 2) * hidden + loss + norms


def test_a_worker_holds_half_of_all_but_the_norms() -> None:
    whole = sum(parameter.nbytes for parameter in llama_task().model().parameters())
    norms = (2 * LAYERS + 1) * WIDTH * 4
    held = [one.memory["weights"] for one in ledgers(layout("tensor-parallel", tensor=2))]
    assert sum(held) == whole + norms
    assert held[0] - held[1] == TOKENS % 2 * WIDTH * 4


def test_sequence_parallelism_halves_what_norms_keep_and_what_stages_send() -> None:
    usual = replace(layout("pipeline:micro_batches=1", pipeline=2, tensor=2), optimizer=None)
    whole, half = (ledgers(replace(usual, sequence_parallel=one), llama_task(tied=False))[0] for one in (False, True))
    assert half.to[2] == whole.to[2] / 2
    assert half.memory["activations"] < whole.memory["activations"]


def test_a_micro_batch_can_be_smaller_than_the_number_of_workers() -> None:
    few, one = (ledgers(layout("tensor-parallel", tensor=2, micro_batch=size))[0] for size in (4, 1))
    assert one.bytes_sent == few.bytes_sent
    assert one.memory["activations"] == pytest.approx(few.memory["activations"] / 4, rel=0.05)


# ---- ZeRO that communicates while it computes


@pytest.mark.parametrize("bandwidth", ["10Mbit/s", "100Gbit/s"])
def test_overlap_hides_all_it_can(bandwidth: str) -> None:
    """The step then takes about as long as the slower of the two; the workers hold one more block."""
    cluster, task = Simulated(bandwidth=bandwidth, latency="1ns"), llama_task(layers=16, tied=False)
    apart, together = (
        ledgers(layout(f"zero:stage=3,overlap={overlap}", 2, cluster=cluster, samples=BATCH), task)[0]
        for overlap in ("false", "true")
    )
    assert together.bytes_sent == apart.bytes_sent
    assert together.compute == pytest.approx(apart.compute, rel=1e-3)
    assert together.hidden + together.exposed == pytest.approx(apart.exposed, rel=0.01)
    assert together.hidden == pytest.approx(min(apart.compute, apart.exposed), rel=0.2)
    assert together.wall == pytest.approx(apart.wall - together.hidden, rel=0.01)
    block = sum(parameter.nbytes for parameter in task.model()[1].parameters())
    assert together.memory["weights"] == apart.memory["weights"] + block
