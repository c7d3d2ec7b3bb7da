"""A report on sharding begins with memory, bubble, bytes and the distance from one worker."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from manyhands import Specification, Strategy, Task, train
from manyhands.nodes.node import Node
from manyhands.report.builders.comparison import comparison
from manyhands.report.contents import Contents
from manyhands.report.document import Figure, Priority, Table
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.results import sharding
from manyhands.report.views import screen
from manyhands.runs.reading import RunView

pytestmark = pytest.mark.slow
WIDTH = 16
MODEL_BYTES = 4 * 4 * (WIDTH * WIDTH + WIDTH)


class Forgetful(Strategy):
    """It takes no mean."""

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            node.step(await node.gradient(batch))


def four_layers() -> nn.Module:
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    inputs = torch.randn(32, WIDTH, generator=torch.Generator().manual_seed(0))
    samples, folder = (inputs, inputs.argmax(1)), tmp_path_factory.mktemp("sharding")
    task = Task(model=four_layers, train=samples, test=samples)
    specify = partial(
        Specification, total_batch=16, epochs=1, optimizer="sgd:momentum=0.9", lr=0.5, evaluate_early=False
    )
    strategies = {"plain": "all-reduce", "zero": "zero:stage=3", "pipe": "pipeline:micro_batches=4", "own": Forgetful()}
    train(specify(strategy="single", workers=1), task=task, out=folder / "single", quiet=True)
    for name, strategy in strategies.items():
        train(specify(strategy=strategy, workers=2), task=task, out=folder / name, quiet=True)
    return folder


def test_the_values_agree_with_their_formulas(folder: Path) -> None:
    plain, zero, pipe, single = (RunView.read(folder / name) for name in ("plain", "zero", "pipe", "single"))
    activations = sharding.fullest_worker(zero)["memory"]["activations"]
    assert sharding.predicted_memory(zero) == ("(2 + K) G/n + A", 1.5 * MODEL_BYTES + activations)
    assert sharding.peak_memory(plain) == sharding.predicted_memory(plain).value
    assert sharding.bytes_per_step(plain) == sharding.predicted_bytes(plain).value == MODEL_BYTES
    assert sharding.bytes_per_step(zero) == sharding.predicted_bytes(zero).value == 1.5 * MODEL_BYTES
    assert sharding.predicted_bytes(pipe) == ("X", sharding.bytes_per_step(pipe)) == ("X", 4 * 16 * WIDTH)
    assert sharding.predicted_bubble(pipe) == ("(p − 1)/m", 0.25)
    assert sharding.bubble(pipe) >= 0.25
    assert all(sharding.distance(run, single) < 1e-5 for run in (plain, zero, pipe))
    assert sharding.distance(RunView.read(folder / "own"), single) > 1e-4


def test_the_terminal_leads_with_them_and_names_stage_and_schedule(folder: Path) -> None:
    lines = [line.replace("\u00a0", " ") for line in screen(Contents.read([folder]), 40)]
    text = " ".join(lines)
    assert "a worker holds at most" in lines[0]
    for words in ("zero · stage 3", "pipeline · 1f1b", "(p − 1)/m", "up to rounding", "times are simulated"):
        assert words in text


def test_your_own_strategy_stays_on_the_smallest_screen(folder: Path) -> None:
    lines = screen(Contents.read([folder]), 5)
    assert any(line.startswith("forgetful") for line in lines)
    assert any("more rows" in line for line in lines)


def test_paper_begins_with_the_table_and_the_memory(folder: Path, draw: Callable[[Figure], str]) -> None:
    contents = Contents.read([folder])
    peaks, steps, *_ = figures = usual_figures(contents)
    assert next(comparison(contents, Priority.PAPER, figures).find(Table)).key == "sharding"
    assert (peaks.key, steps.key, len(steps.more)) == ("memory", "memory_in_step", 3)
    assert "not measured" in peaks.caption
    assert draw(steps)
