"""Means in chunks and parts. Both are made tiny here, so that the toy model has many of each."""

import json
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from pathlib import Path

import cloudpickle
import pytest
import torch
from pool import ProcessPool
from table import Run, distance, specify, train
from torch import Tensor, nn
from toys import Normed, Plain, toy

from manyhands import Simulated, Task, lab
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.runs.format import FORMAT
from manyhands.strategies import DiLoCo
from manyhands.updates import chunks, compression, exchange
from manyhands.utils.pytorch.spill import Spill

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]
cloudpickle.register_pickle_by_value(sys.modules[__name__])  # other processes cannot import this file
SIZE = sum(parameter.numel() for parameter in Plain().parameters())
EXCHANGES = 4


def shrink(_: object = None, assign: Callable[[object, str, int], None] = setattr) -> None:
    assign(chunks, "CHUNK", 8)
    assign(compression, "CHUNK", 8)
    assign(exchange, "PART_PER_WORKER", 4)


@pytest.fixture
def tiny_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(assign=monkeypatch.setattr)


@pytest.fixture(scope="module")
def processes(pool: Callable[[int], ProcessPool]) -> ProcessPool:
    pool(3).call(shrink)
    return pool(3)


def diloco(text: str, workers: int, **options: object):
    """`EXCHANGES` periods of one epoch."""
    return specify(f"diloco:compression={text}", workers, epochs=EXCHANGES, samples=48, **options)


def sent(run: Run) -> list[int]:
    return [node["bytes"]["algorithmic"]["sent"] for node in run.ledger["nodes"]]


@pytest.mark.parametrize("text", ["none", "bf16", "e3m0:4", "top-k:0.2", "e3m0:4,reduce=slices"])
def test_chunks_change_no_bit_of_a_compression_that_draws_nothing(text, tmp_path: Path, monkeypatch) -> None:
    whole = train(diloco(text, 3), toy(), tmp_path / "whole")
    shrink(assign=monkeypatch.setattr)
    cut = train(diloco(text, 3), toy(), tmp_path / "cut")
    assert torch.equal(cut.weights, whole.weights)
    assert sent(cut) == sent(whole)


@pytest.mark.parametrize(
    ("text", "workers", "limit"),
    [
        ("int8:8,reduce=slices", 3, 1e-6),
        ("none", 2, 1e-6),
        ("none", 3, 1e-6),
        ("bf16", 2, 1e-6),
        ("int8:8", 3, 1e-6),
        ("int8:1", 3, 1e-5),  # the scales make it longer than an all-reduce
        ("qsgd:7,8", 2, 1e-6),
        ("top-k:0.2", 3, 1e-6),
    ],
)
@pytest.mark.usefixtures("tiny_chunks")
def test_processes_send_in_parts_what_the_simulation_sends_whole(text, workers, limit, processes, tmp_path) -> None:
    specification = diloco(text, workers, kernels="torch")
    simulated = train(specification, toy(), tmp_path / "simulated")
    real = processes.train(specification, toy(), tmp_path / "real")
    assert distance(simulated.weights, real.weights) < limit
    assert sent(real) == pytest.approx(sent(simulated), rel=0.01)  # a ring's share of each part is rounded


@pytest.mark.usefixtures("tiny_chunks")
def test_a_last_part_that_only_one_slice_has_draws_no_random_numbers(processes, tmp_path: Path) -> None:
    """The slices have 9, 8 and 8 numbers, and a part has 8."""
    data = torch.randn(48, 4, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 5
    task = Task(model=lambda: nn.Linear(4, 5), train=data, test=data)
    specification = diloco("int8:8,reduce=slices", 3, kernels="torch")
    simulated, real = (
        train(specification, task, tmp_path / "simulated"),
        processes.train(specification, task, tmp_path / "real"),
    )
    assert distance(simulated.weights, real.weights) < 1e-6


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.usefixtures("tiny_chunks")
def test_local_sgd_sends_its_weights_and_statistics_in_parts(workers: int, processes, tmp_path: Path) -> None:
    specification = specify("local-sgd", workers, samples=48, kernels="torch")
    simulated = train(specification, toy(Normed), tmp_path / "simulated")
    real = processes.train(specification, toy(Normed), tmp_path / "real", transport="gloo")
    assert distance(simulated.weights, real.weights) < 1e-6
    assert sent(real) == pytest.approx(sent(simulated), rel=0.01)
    assert real.ledger["nodes"][0]["messages_sent"] > 4 * simulated.ledger["nodes"][0]["messages_sent"]


def test_the_update_of_a_simulated_worker_waits_for_the_others_in_a_file(tmp_path: Path) -> None:
    """No frame of the exchange may keep the update in memory, or many workers would not fit."""
    spill, in_memory = Spill(tmp_path, room=0), []

    async def all_reduce(vector: Tensor) -> Tensor:
        in_memory.append(vector.nbytes - spill.in_files)
        return vector

    coder = compression.Coder(compression.Uncompressed(), ((2**16,),), {}, "update", seed=0, rank=0)
    carrier = exchange.WholeCarrier(all_reduce, None, None, spill.hold)
    mean = exchange.ChunkedMean(exchange.Update(torch.ones(2**16)), coder, carrier, 0, Counter())
    with pytest.raises(StopIteration):
        anext(mean.pieces()).send(None)
    assert in_memory == [0]


@pytest.mark.parametrize(("workers", "collectives"), [(8, "messages"), (2, "rounds"), (3, "messages"), (16, "rounds")])
def test_slices_send_what_their_formula_says(workers: int, collectives: str, tmp_path: Path) -> None:
    """2 (N − 1) messages for a slice, where gathering would send more than float32 from 8 workers on."""
    specification = diloco("int8:reduce=slices", workers, batch_size=3, cluster=Simulated(collectives=collectives))
    run = train(specification, toy(), tmp_path / "run")
    assert sent(run) == [EXCHANGES * 2 * (workers - 1) * (ceil(SIZE / workers) + 4)] * workers
    assert "uncompressed" not in (run.history[-1].get("figures") or {})


@pytest.mark.parametrize("name", ["e3m0", "int8"])
def test_slices_may_be_empty(name: str, tmp_path: Path) -> None:
    data = torch.arange(48.0).view(-1, 1) / 48, torch.arange(48) % 2
    task = Task(model=lambda: nn.Linear(1, 2, bias=False), train=data, test=data)
    exact, sliced = (train(diloco(text, 3), task, tmp_path / text[:4]) for text in ("none", f"{name}:reduce=slices"))
    assert distance(exact.weights, sliced.weights) < 1e-5  # a number that is alone in its bucket is exact


@dataclass(frozen=True, kw_only=True)
class Normalised(DiLoCo):
    def outer_step(self, weights: Tensor, gradient: Tensor, velocity: Tensor) -> None:
        assert len(gradient) == SIZE
        super().outer_step(weights, gradient / gradient.norm(), velocity)


@pytest.mark.usefixtures("tiny_chunks")
def test_your_own_outer_step_gets_whole_vectors(tmp_path: Path) -> None:
    assert train(specify(Normalised(), 2, samples=32), toy(), tmp_path / "run").weights.isfinite().all()


# ---- the simulated clock


def wide() -> Task:
    """It has 8 million weights."""
    data = torch.ones(8, 2**12), torch.arange(8) % 2
    return Task(model=lambda: nn.Linear(2**12, 2**11), train=data, test=data)


def test_compressing_overlaps_with_sending_unless_the_profile_is_from_before(tmp_path: Path) -> None:
    content = DeviceProfile.load("nominal").to_json()
    del content["compression_overlaps"]
    (tmp_path / "serial.json").write_text(json.dumps(content | {"format": FORMAT}))

    def seconds(profile: str) -> float:
        cluster = Simulated(bandwidth="1Gbit/s", latency="1us", profile=profile)
        run = specify("diloco:compression=int8", 2, epochs=1, batch_size=4, cluster=cluster)
        return lab.dry_run(run, task=wide()).seconds

    nominal = DeviceProfile.load("nominal")
    compressing = (
        sum(nominal.compression_ns("int8", compression.CompressionUse(kind, 2**23)) for kind in ("mean", "add")) / 1e9
    )
    assert seconds(str(tmp_path / "serial.json")) - seconds("nominal") == pytest.approx(compressing * 8 / 9, rel=0.02)
