"""Schedulers follow the progress of the run, whatever a worker's size, speed or absences."""

from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from manyhands import Simulated, Task, lab, train
from manyhands.learner.optimizers.scheduler import SchedulerValues
from manyhands.optim.schedule import Step
from manyhands.tasks.sampler import Batch
from manyhands.trainer.checks import equivalence_checks
from manyhands.trainer.runtime import Runtime
from own_loop import DATA, mlp, sgd, specify


def clients(*sizes):
    """The inputs of client k are all k + 2."""
    parts = {f"c{k}": (torch.full((size, 1), k + 2.0), torch.zeros(size)) for k, size in enumerate(sizes)}
    return {"train": parts, "test": parts["c0"]}


def rates_of(way, sizes, scheduler, folder, **options):
    """By client, whom the optimizer knows by its gradient."""
    rates = defaultdict(list)

    class Noting(torch.optim.SGD):
        def step(self):
            (group,) = self.param_groups
            rates[round(group["params"][0].grad.item()) - 2].append(group["lr"])

    task = Task(
        model=partial(nn.Linear, 1, 1),
        loss=lambda outputs, _: outputs[:, 0],
        optimizer=lambda model: Noting(model.parameters(), 1.0),
        scheduler=scheduler,
        **clients(*sizes),
    )
    train(specify(way, workers=len(sizes), batch_size=1, **options), task=task, out=folder)
    del rates[-1]  # of the trial
    return rates


def falling(optimizer, steps):
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", [falling, partial(falling, steps=40)], ids=["told", "fixed"])
def test_a_small_client_goes_through_the_whole_schedule(scheduler, tmp_path):
    rates = rates_of("fedavg", [20, 2], scheduler, tmp_path)
    assert rates[0] == pytest.approx([1 - step / 40 for step in range(40)])
    assert rates[1] == pytest.approx([1, 0.75, 0.5, 0.25])


def test_a_batch_can_state_its_position_in_the_schedule():
    values = SchedulerValues(Task(model=mlp, optimizer=sgd, scheduler=falling, **DATA), lambda: sgd(mlp()), 2, 10)
    first, stated = (values.when(Batch(np.arange(2), 0, position=one).tick)[0]["lr"] for one in (None, 15))
    assert stated == pytest.approx(first / 4)


@pytest.mark.slow
def test_a_small_client_has_the_cycle_of_its_own_loop(tmp_path):
    def cycle(optimizer, steps):
        return lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps, pct_start=0.25)

    own, wanted = cycle(sgd(mlp()), 12), []
    for _ in range(12):
        wanted += own.get_last_lr()
        own.optimizer.step()
        own.step()
    rates = rates_of("fedavg", [20, 3, 1], cycle, tmp_path, epochs=4)
    assert rates[1] == pytest.approx(wanted)
    assert rates[2] == rates[0][::20]  # torch cannot make this cycle for four steps


@pytest.mark.slow
def test_a_small_client_does_not_stay_in_a_fixed_warm_up(tmp_path):
    def warming(optimizer, steps):
        return lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 20))

    assert rates_of("fedavg", [20, 4], warming, tmp_path, epochs=3)[1][-4:] == [1] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "way",
    ["ad-psgd", "elastic-averaging", "decoupled-diloco", "fedavg:fraction=0.5", "fedasync"]
    + [f"parameter-server:consistency={kind}" for kind in ("async", "ssp:1")],
)
def test_slow_and_absent_workers_keep_time(way, tmp_path):
    rates = rates_of(way, [8] * 4, falling, tmp_path, epochs=8, cluster=Simulated(slow=("0:3",)))
    every = torch.tensor([rate for own in rates.values() for rate in own])
    assert every.mean().item() == pytest.approx(0.5, abs=0.1)
    assert 0 < every.min() < 0.02
    assert all(own[-1] < 0.35 for own in rates.values())


@pytest.mark.slow
def test_the_global_step_of_lightning_is_that_of_the_run(tmp_path):
    lightning, seen = pytest.importorskip("lightning"), []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, batch):
            if self.training and batch[0][0] == 3:
                seen.append(self.global_step / self.trainer.estimated_stepping_batches)
            return self.layer(batch[0]).mean()

    train(specify("fedavg", batch_size=1), task=Task(model=Module, **clients(20, 2)), out=tmp_path)
    assert seen == [0, 0.25, 0.5, 0.75]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "options", "advice"),
    [
        ({"scheduler": partial(lr_scheduler.StepLR, step_size=2)}, {}, "scheduler_interval='epoch'"),
        ({"scheduler": partial(lr_scheduler.CosineAnnealingLR, T_max=5)}, {}, "scheduler_interval='epoch'"),
        ({}, {"schedule": Step((0.1,), gamma=0.001)}, "check the schedule"),
        ({"scheduler": partial(lr_scheduler.StepLR, step_size=1), "scheduler_interval": "epoch"}, {}, None),
        ({"scheduler": partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=24)}, {}, None),
        ({"scheduler": falling}, {"epochs": 1}, None),
    ],
)
def test_a_rate_that_vanishes_in_the_first_epoch_gets_a_warning(fields, options, advice):
    experiment = lab.prepare(specify(batch_size=2, **options), Task(model=mlp, optimizer=sgd, **fields, **DATA))
    assert [advice in line for line in equivalence_checks.warnings(Runtime(experiment))] == [True] * bool(advice)
