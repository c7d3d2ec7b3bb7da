"""The benchmarks behind auto: the search trains as our strategies do, and a loss becomes the right length."""

import runpy
from math import nan
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from manyhands import Processes, distribute
from manyhands.clusters.processes.start.pool import ProcessPool

pytestmark = pytest.mark.slow

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
STEPS, LR = 10, 0.01


def test_a_loss_becomes_the_length_that_ends_with_it():
    steps_for_loss = runpy.run_path(f"{BENCHMARKS}/worth_results.py")["steps_for_loss"]
    known = {100: 4.0, 400: 1.0, 800: 1.5}
    lengths = [steps_for_loss(loss, known) for loss in (nan, 9, 4, 2, 1, 0.5)]
    assert lengths == pytest.approx([100, 100, 100, 200, 400, 400])


def test_the_search_trains_as_the_strategies_do():
    """Rounding may give a few weights another code."""

    def both_ways(place, method, strategy, setting):
        """The final weights with `distribute`, and as one of several settings of the search."""
        tiny = SimpleNamespace(**runpy.run_path(f"{BENCHMARKS}/worth_tiny_jobs.py"))
        job = tiny.TinyJob(tiny.batch_normed, tiny.LAYERS, "mnist-mini", method, "cosine")
        model = nn.ParameterList([job.initial_weights(seed=0)[None]])
        optimizer = job.optimizer([{"params": list(model)}])
        run = distribute(model, optimizer, strategy, steps=STEPS)
        inputs, targets = tiny.samples(job.dataset, "train")
        for step, rows in enumerate(tiny.batches(job, 2, STEPS, seed=0)[:, place.rank, None]):
            optimizer.param_groups[0]["lr"] = LR * job.rate_factor(step, STEPS)
            optimizer.zero_grad()
            job.loss(model[0], inputs[rows], targets[rows]).backward()
            optimizer.step()
        run.finish()
        settings = [tiny.Setting(2 * LR, 2), tiny.Setting(LR, 4), tiny.Setting(LR, *setting)]
        return model[0].detach()[0], tiny.train(job, settings, 2, STEPS, seed=0)[2]

    with ProcessPool(2, Processes(threads=1)) as pool:
        for case in (
            ("AdamW", "diloco:period=4,outer_lr=0.8,outer_momentum=0.4,compression=e3m0", (4, 0.8, 0.4, True)),
            ("SGD", "diloco:period=4,outer_lr=0.8,outer_momentum=0.4", (4, 0.8, 0.4, False)),
            ("AdamW", "streaming-sgd:period=2,overlap=3,outer_lr=1.2", (2, 1.2, 0, True, 3)),
        ):
            real, batched = pool.call(both_ways, *case)[0]
            assert torch.dist(real, batched, 1) / len(real) < 2e-5
