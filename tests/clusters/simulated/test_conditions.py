"""The step that ``auto`` expects in a task is that of the simulation, whatever it chooses."""

from dataclasses import replace
from functools import cache

import pytest
import torch
from torch import nn

from manyhands import Specification, Task, lab
from manyhands.clusters.simulated.conditions import conditions_of
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.strategies import DiLoCo, auto, parse_strategy

pytestmark = pytest.mark.slow
BATCH, SAMPLES = 256, 2**20


@cache
def task():
    def model():
        return nn.Sequential(nn.Linear(256, 512), nn.Linear(512, 256), nn.Linear(256, 512), nn.Linear(512, 2))

    inputs, labels = torch.zeros(1, 256).expand(SAMPLES, 256), torch.zeros(1, dtype=torch.int64).expand(SAMPLES)
    return Task(model=model, train=(inputs, labels), test=(inputs[:8], labels[:8]), classes=("0", "1"))


def simulated_step(run, strategy):
    """The mean seconds of a step in whole periods, after the first ones."""
    steps = strategy.period if isinstance(strategy, DiLoCo) else 2 * getattr(strategy, "steps_in_flight", 1)
    samples = task().train.first((2 * steps + 1) * run.workers * BATCH)
    experiment = lab.prepare(replace(run, strategy=strategy), replace(task(), train=samples))
    ends = dry_run(experiment, steps=[steps, 2 * steps]).steps
    return (ends[2 * steps] - ends[steps]) / steps


@pytest.mark.parametrize(
    ("workers", "network"),
    [(2, "2Gbit/s"), (4, "20Mbit/s"), (16, "200Mbit/s,20ms")],
)
def test_each_choice_takes_as_long_as_auto_expects(workers, network):
    run = Specification(workers=workers, batch_size=BATCH, epochs=1, optimizer="adamw", network=network)
    conditions = replace(conditions_of(lab.prepare(run, task())), steps=200)
    choices = [auto.choose(replace(conditions, allowed=frozenset({name}))) for name in sorted(auto.CHOICES)]
    for choice in choices:
        ratio = choice.seconds_per_step / simulated_step(run, parse_strategy(choice.strategy))
        assert 0.8 <= ratio <= 1.25, choice.strategy


def test_the_slowest_device_sets_the_pace_and_one_worker_alone_has_the_fastest():
    run = {"task": "mnist-mini/logistic", "workers": 2, "epochs": 1}
    usual, slow = (conditions_of(lab.outline(Specification(**run, slow=slow))) for slow in ((), ("0:2", "1:5")))
    for name in ("step_seconds", "compression_seconds", "eden_seconds", "sign_seconds"):
        assert getattr(slow, name) / getattr(usual, name) == pytest.approx(5), name
    for name in ("alone_seconds", "update_seconds"):
        assert getattr(slow, name) / getattr(usual, name) == pytest.approx(2), name
