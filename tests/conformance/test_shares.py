"""A worker holds only its share of a divided model, also of the frozen weights, and gets the same results."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from decoder import LENGTH, WORDS, Decoder
from pool import CLUSTER, ProcessPool
from small_llama import CONTEXT, TOKENS, llama_task
from table import Run, distance, specify, train
from torch import Tensor, nn
from toys import toy

import emulated_gpu
from manyhands import lab
from manyhands.learner.inspection.profiling import profile_task
from manyhands.learner.lora import Lora
from manyhands.learner.parallel import stage
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models.llama import llama
from manyhands.plugins.zoo.models.text import gpt
from manyhands.runs.folder import EARLY, RunFolder
from manyhands.tasks.task import Task
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.paging import paged

pytestmark = pytest.mark.slow

Pools = Callable[[int], ProcessPool]


def decoder_task() -> Task:
    texts = torch.randint(WORDS, (32, LENGTH), generator=torch.Generator().manual_seed(0))
    items = [{"input_ids": text, "attention_mask": torch.ones(LENGTH), "labels": text} for text in texts]
    return Task(model=Decoder, train=items, test=items[:4])


TASKS = {"chain": llama_task, "traced": decoder_task}


# ---- frozen weights


LORA = Lora(rank=2, alpha=8)


@pytest.fixture(scope="module")
def undivided(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    specification = specify("single", 1, lora=LORA, batch_size=32)
    return cache(lambda model: train(specification, TASKS[model](), tmp_path_factory.mktemp("single")))


@pytest.mark.parametrize(
    ("strategy", "model"),
    [
        *(("zero", "chain"), ("zero:stage=3,overlap=true", "chain"), ("pipeline", "chain")),
        *(("zero:stage=3", "traced"), ("pipeline", "traced")),
    ],
)
def test_adapters_learn_the_same_in_a_divided_model(
    strategy: str, model: str, undivided: Callable[[str], Run], pool: Pools, tmp_path: Path
) -> None:
    task, single = TASKS[model](), undivided(model)
    specification = specify(strategy, 2, lora=LORA, batch_size=16)
    simulated, real = (
        train(specification, task, tmp_path / "run"),
        pool(2).train(specification, task, tmp_path / "real"),
    )
    assert single.history[-1]["test_loss"] != single.history[0]["test_loss"]
    predicted = lab.dry_run(specification, task=task)
    assert predicted.seconds == simulated.ledger["seconds"]
    for run in (simulated, real):
        assert distance(single.weights, run.weights) < 1e-6
        assert run.history[-1]["test_loss"] == pytest.approx(single.history[-1]["test_loss"], rel=1e-5)
        assert run.ledger["nodes"][0]["bytes_sent"] == predicted.ledgers[0].bytes_sent
        assert run.ledger["nodes"][0]["memory"]["weights"] == predicted.ledgers[0].memory["weights"]


def test_stage_3_divides_the_frozen_weights() -> None:
    task = replace(llama_task(), model=partial(llama, CONTEXT, TOKENS, layers=8, width=32))
    whole, shared = (
        lab.dry_run(specify(strategy, 4, lora=Lora(rank=1)), task=task).ledgers[0].memory["weights"]
        for strategy in ("all-reduce", "zero:stage=3")
    )
    assert shared / whole == pytest.approx(1 / 4 + 1 / 8, rel=0.03)  # a share, and a gathered block


class Drifting(nn.Linear):
    """Changes its frozen weight only for a size of batch that the examination does not try."""

    def forward(self, inputs: Tensor) -> Tensor:
        if len(inputs) == 7:
            self.weight.data += 1
        return super().forward(inputs)


def test_a_change_of_a_sharded_frozen_weight_is_not_lost_silently(tmp_path: Path) -> None:
    task = toy(lambda: nn.Sequential(Drifting(6, 6).requires_grad_(False), nn.Linear(6, 3)))
    with pytest.raises(RunError, match="has changed a frozen parameter"):
        train(specify("zero:stage=3", 2, samples=30), task, tmp_path / "run")


@pytest.mark.parametrize("lora", [None, Lora(rank=2)], ids=["trained", "frozen"])
@pytest.mark.parametrize("model", TASKS)
def test_rounding_the_weights_again_changes_no_bit(
    model: str, lora: Lora | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    specification, task = specify("zero:stage=3", 2, lora=lora, precision="bf16", epochs=1), TASKS[model]()
    kept = train(specification, task, tmp_path / "kept")
    monkeypatch.setattr(stage, "WORTH_ROUNDING_AGAIN", 0)
    assert train(specification, task, tmp_path / "again").weights.equal(kept.weights)


@pytest.mark.parametrize("model", TASKS)
def test_a_gpu_trains_and_evaluates_without_the_whole_model(model: str, tmp_path: Path) -> None:
    """The emulation has one thread, in which the passes of a traced model cannot pause for ZeRO."""
    specification, task = specify("zero:stage=3" if model == "chain" else "pipeline", 2, lora=Lora(2)), TASKS[model]()
    specification = replace(specification, samples=4, batch_size=1, epochs=1)
    simulated = train(specification, task, tmp_path / "simulated")
    with ProcessPool(2, CLUSTER) as pool, patch("manyhands.utils.pytorch.device.gpu_count", return_value=1):
        pool.call(emulated_gpu.turn_on)
        real = pool.train(replace(specification, device="cuda"), task, tmp_path / "real")
        assert pool.call(emulated_gpu.faults) == [[], []]
    assert distance(simulated.weights, real.weights) < 1e-6
    assert real.history[-1]["test_loss"] == pytest.approx(simulated.history[-1]["test_loss"], rel=1e-5)


# ---- models that are large enough for files


@pytest.mark.parametrize("make", [partial(llama, kv_heads=2, tied=True), gpt], ids=["llama", "gpt"])
def test_a_built_in_model_has_the_same_profile_without_weights(make: Callable[..., nn.Module]) -> None:
    task = replace(llama_task(), model=partial(make, CONTEXT, TOKENS, layers=2, width=256))
    with paged():
        ours = profile_task(task).profile
    plain = profile_task(task).profile
    assert (ours.state, ours.traits) == (plain.state, plain.traits)
    assert [one.flops for one in ours.passes.typical.blocks] == [one.flops for one in plain.passes.typical.blocks]


@pytest.mark.parametrize("strategy", ["all-reduce", "zero:stage=3", "tensor-parallel"])
@pytest.mark.usefixtures("early")
def test_a_large_run_evaluates_resumes_and_saves_as_a_simulation(strategy: str, pool: Pools, tmp_path: Path) -> None:
    task = replace(llama_task(), model=partial(llama, CONTEXT, TOKENS, layers=6, width=256, tied=True))
    optimizer = SGD(momentum=0.9, clip_norm=1, weight_decay=0.1, decay_norms_and_biases=False)
    specification = specify(strategy, 2, optimizer=optimizer, batch_size=4, validation=0.5, keep="best", lr=0.5)
    specification = replace(specification, until=0.0)  # a target that it does not reach gives it early evaluations
    simulated = train(specification, task, tmp_path / "simulated")
    real = pool(2).train(specification, task, tmp_path / "real")
    assert distance(simulated.weights, real.weights) < 1e-5
    losses = [[row["test_loss"] for row in RunFolder(run.folder).read_rows(EARLY)] for run in (simulated, real)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-4) != []
    assert all(node["peak_memory"]["process"] > sum(node["memory"].values()) for node in real.ledger["nodes"])
    assert "peak_memory" not in simulated.ledger["nodes"][0]

    folder, weights = RunFolder(real.folder), real.weights
    shutil.rmtree(folder.checkpoints()[-1])
    (real.folder / "model.safetensors").unlink()
    folder.update_run(status="stopped")
    assert pool(2).train(specification, task, real.folder).weights.equal(weights)


@pytest.mark.linux
def test_zero_trains_resumes_and_saves_under_a_cap_that_all_reduce_exceeds(tmp_path: Path) -> None:
    script = Path(__file__).parents[2] / "benchmarks" / "sharded_memory.py"
    imports = "import manyhands.lab, psutil, torch._dynamo; print(psutil.Process().memory_info().data >> 20)"
    cap = int(subprocess.check_output([sys.executable, "-c", imports])) + 380  # MiB; the builds of torch differ
    options = f"all-reduce zero:stage=3 --processes 4 --width 512 --steps 1 --cap {cap}".split()
    done = subprocess.run([sys.executable, script, *options], cwd=tmp_path, capture_output=True, text=True, check=True)
    whole, shared = (json.loads(line)["manyhands"] for line in done.stdout.splitlines())
    assert "memory" in whole["error"].lower()  # torch's allocator may fail first, or Python's
    assert shared["resumed"]
