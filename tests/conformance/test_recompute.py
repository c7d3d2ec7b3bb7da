"""Recomputation changes no bit, needs less memory, and takes one more forward pass through the blocks."""

import random
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from decoder import LENGTH, WORDS, Decoder
from small_llama import llama_task
from table import CRAFT, specify, train
from torch import Tensor, nn
from toys import Plain, toy

from manyhands import Specification, Task, lab
from manyhands.learner.mesh import Mesh
from manyhands.learner.parallel.recomputation import BlockCost, Recomputation, blocks_to_recompute
from manyhands.plugins.zoo.models import build
from manyhands.tasks.layers.dropout import Dropout
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError


class Block(nn.Module):
    """With batch statistics, and with all kinds of random numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.norm, self.down = nn.Linear(6, 24), nn.BatchNorm1d(24, momentum=None), nn.Linear(24, 6)
        self.ours, self.theirs = Dropout(0.2), nn.Dropout(0.2)

    def forward(self, x: Tensor) -> Tensor:
        change: Tensor = self.down(self.theirs(self.ours(self.norm(self.up(x)).tanh())))
        return x + change * (random.random() if self.training else 0.5)


class Centring(nn.Module):
    """Its outputs depend on a statistic that it changes."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(6, 24), nn.Linear(24, 6)
        self.centre = nn.Buffer(torch.zeros(24))

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.up(x)
        if self.training:
            self.centre = 0.5 * self.centre + 0.5 * hidden.detach().mean(0)
        changed: Tensor = self.down((hidden - self.centre).tanh().square())
        return changed


def chain(block: Callable[[], nn.Module] = Block) -> Task:
    data = toy(Plain, 32)
    return Task(
        model=lambda: nn.Sequential(*(block() for _ in range(6)), nn.Linear(6, 3)), train=data.train, test=data.test
    )


def decoder() -> Task:
    tokens = torch.randint(WORDS, (16, LENGTH), generator=torch.Generator().manual_seed(0))
    texts = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}
    return Task(model=partial(Decoder, 0.2), train=texts, test=texts)


def of_transformers() -> Task:
    """Its layers add to a cache of keys and values."""
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=WORDS, n_positions=LENGTH, n_embd=8, n_layer=3, n_head=2)
    return replace(decoder(), model=partial(transformers.GPT2LMHeadModel, config))


def setting(strategy: str, workers: int = 2, **options: Any) -> Specification:
    return specify(strategy, workers, **({"optimizer": CRAFT, "epochs": 1, "kernels": "torch"} | options))


CASES: dict[str, tuple[Callable[[], Task], Specification]] = {
    "all-reduce": (chain, setting("all-reduce", batch_size=4, accumulate=2)),
    "pipeline": (chain, setting("pipeline:micro_batches=2")),
    "zero": (chain, setting("zero:stage=3")),
    "fedavg": (chain, setting("fedavg")),
    "own statistics": (partial(chain, Centring), setting("gossip")),
    "own statistics in a pipeline": (partial(chain, Centring), setting("pipeline:micro_batches=1", accumulate=2)),
    "tensor": (partial(llama_task, layers=3), setting("all-reduce", mesh=Mesh(tensor=2))),
    "traced zero": (decoder, setting("zero:stage=3", batch_size=4)),
    "traced pipeline": (decoder, setting("pipeline:micro_batches=2", batch_size=4)),
    "transformers": (of_transformers, setting("zero:stage=3", batch_size=4)),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_same_bits_with_less_memory_in_more_time(case: str, tmp_path: Path) -> None:
    task, usual = CASES[case][0](), CASES[case][1]
    specification = replace(usual, recompute="full")
    kept, again = train(usual, task, tmp_path / "kept"), train(specification, task, tmp_path / "again")
    assert again.files()["model.safetensors"] == kept.files()["model.safetensors"]
    before, after = kept.ledger["nodes"][0], again.ledger["nodes"][0]
    assert after["memory"]["activations"] < before["memory"]["activations"]
    assert after["seconds"]["compute"] > before["seconds"]["compute"]
    predicted = lab.dry_run(specification, task=task).ledgers[0]
    assert predicted.compute / 1e9 == pytest.approx(after["seconds"]["compute"])
    assert predicted.memory["activations"] == pytest.approx(after["memory"]["activations"], rel=0.1)


@pytest.mark.slow
def test_the_same_bits_in_mixed_precision(tmp_path: Path) -> None:
    usual = setting("all-reduce", precision="bf16", wire="bf16")
    kept, again = (train(replace(usual, recompute=one), llama_task(), tmp_path / one) for one in ("none", "full"))
    assert again.weights.equal(kept.weights)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "zero:stage=3", "tensor-parallel"])
def test_it_takes_one_more_forward_pass(strategy: str) -> None:
    usual = setting(strategy, optimizer=None)
    results = [lab.dry_run(replace(usual, recompute=one), task=llama_task(layers=12)) for one in ("none", "full")]
    before, after = (sum(ledger.compute for ledger in result.ledgers.values()) for result in results)
    assert after / before == pytest.approx(4 / 3, rel=0.06)


@pytest.mark.slow
def test_autograd_keeps_what_the_ledger_says() -> None:
    """The ledger also has the block that the backward pass is in."""
    task, batch = llama_task(layers=12), 16
    runtime = Runtime(lab.prepare(setting("all-reduce", batch_size=batch, recompute="full"), task))
    kept: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: kept.append(tensor) or tensor, lambda tensor: tensor):  # type: ignore[func-returns-value]
        runtime.make_learner().module(task.example(batch)[0])
    storages = {one.data_ptr(): one.nbytes for one in kept if len(one) >= batch}
    assert runtime.recomputation
    assert sum(storages.values()) == runtime.activations - batch * runtime.recomputation.largest
    assert runtime.activations < Runtime(lab.prepare(setting("all-reduce", batch_size=batch), task)).activations / 6


def test_which_blocks_are_recomputed() -> None:
    def kinds(model: nn.Module) -> list[str]:
        return [type(block).__name__ for block in blocks_to_recompute(model)]

    assert kinds(build("llama", (4,), 5, layers=2, width=8)) == ["TransformerLayer"] * 2
    assert kinds(build("gpt", (4,), 5, layers=2, width=8)) == ["Residual"] * 4
    assert len(kinds(build("resnet18", (3, 8, 8), 5, width=4))) == 8
    assert kinds(Decoder()) == ["Block"] * 4
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 8, batch_first=True), 3)
    assert kinds(nn.Sequential(nn.Linear(2, 8), encoder)) == ["TransformerEncoderLayer"] * 3
    assert kinds(nn.Sequential(*(nn.Sequential(nn.Linear(2, 2), nn.ReLU()) for _ in range(3)))) == ["Sequential"] * 3


def test_a_model_without_blocks_says_so() -> None:
    (note,) = lab.prepare(setting("all-reduce", recompute="full"), toy(Plain)).task.notes
    assert note.startswith("--recompute full saves nothing")


class Warming(nn.Module):
    """Its outputs depend on how often it was called."""

    steps = 0

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 6)

    def forward(self, x: Tensor) -> Tensor:
        self.steps += 1
        changed: Tensor = (self.layer(x) * self.steps).tanh()
        return changed


def test_the_second_pass_sees_the_attributes_of_the_first_and_changes_none() -> None:
    usual = nn.Sequential(block := Warming())
    again = Recomputation(blocks={"0": BlockCost()}, share=1, saved=0, draws=False).apply(deepcopy(usual))
    for model in (usual, again, usual, again):
        model(torch.ones(2, 6)).sum().backward()
    assert again[0].steps == block.steps == 2
    torch.testing.assert_close(again.get_parameter("0.layer.weight").grad, block.layer.weight.grad, rtol=0, atol=0)


class Doubling(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 6)

    def forward(self, x: Tensor) -> Tensor:
        changed: Tensor = self.layer(x.mul_(2))
        return changed


@pytest.mark.slow
def test_inputs_that_have_changed_give_no_wrong_gradient(tmp_path: Path) -> None:
    with pytest.raises(RunError, match="changes the inputs of its block Doubling in place"):
        train(setting("pipeline", recompute="full"), chain(Doubling), tmp_path / "run")
