"""DP-SGD in the simulation, against plain loops with Opacus and against Google's accountant."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from manyhands import Specification, Task, lab
from manyhands.learner.private_learner import Mechanism, SeededChance
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES
from manyhands.tasks.sampler import Batch
from manyhands.trainer.record_privacy import planned_steps
from manyhands.trainer.runtime import Runtime
from manyhands.updates.dp_sgd import RecordPrivacy, opacus
from manyhands.updates.privacy import epsilon
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, INPUTS[:, :3].argmax(1)


def network():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))


class Mixing(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)

    def forward(self, x):
        return super().forward(x + 10 * x.mean(0))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(2, 3, batch_first=True)

    def forward(self, x):
        return self.lstm(x.reshape(-1, 2, 2))[0][:, -1]


def update(model, optimizer, batch):
    optimizer.zero_grad()
    (loss := nn.functional.cross_entropy(model(batch[0]), batch[1])).backward()
    optimizer.step()
    return loss


def task(**changes):
    return Task(**{"model": network, "train": DATA, "test": DATA, "public": True} | changes)


def private(name="fedavg", **options):
    strategy = STRATEGIES[name](privacy=RecordPrivacy(3, clip=0.8), **options)
    return Specification(strategy=strategy, workers=2, rounds=3, batch_size=2, lr=0.1, device="cpu")


def gradient(learner, mechanism, number=0):
    learner.mechanism_of = lambda rank: mechanism
    return learner.gradient(learner.initial_weights.clone(), Batch(np.arange(2), number), 0)[0]


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("train", [DATA, list(zip(*DATA, strict=True))], ids=["tensors", "items"])
def test_the_weights_are_those_of_a_plain_loop_with_opacus(train, tmp_path):
    """It gets the same records and the same noise. Some steps have no record."""
    experiment = lab.prepare(private(), task(train=train))
    shared, noise = Runtime(experiment).make_learner().initial_weights, planned_steps(experiment, 0).noise
    empty = 0
    for first in (0, 6, 12):
        results = []
        for rank, records in enumerate(experiment.split.train):
            model = opacus("grad_sample").GradSampleModule(network())
            nn.utils.vector_to_parameters(shared.clone(), model.parameters())
            optimizer = opacus("optimizers").DPOptimizer(
                torch.optim.SGD(model.parameters(), 0.1), noise_multiplier=0, max_grad_norm=0.8, expected_batch_size=2
            )
            for step in range(first, first + 6):
                chance = SeededChance(0, rank, step)
                drawn = records[chance.uniform(12) < 1 / 6]
                empty += not len(drawn)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(DATA[0][drawn]), DATA[1][drawn]).backward()
                optimizer.step()
                moved = nn.utils.parameters_to_vector(model.parameters()).detach()
                moved -= 0.1 * chance.with_noise(torch.zeros_like(moved), noise * 0.8) / 2
                nn.utils.vector_to_parameters(moved, model.parameters())
            results.append(moved)
        shared = sum(results) / 2

    run, model = RunFolder(lab.train(private(), task=task(train=train), out=tmp_path / "run")), network()
    model.load_state_dict(run.read_model())
    torch.testing.assert_close(nn.utils.parameters_to_vector(model.parameters()), shared)
    assert empty
    assert run.read_run()["facts"] == {"epsilon": 3, "delta": 1e-5, "privacy_unit": "record"}


@pytest.mark.parametrize(
    ("specification", "rate", "steps"),
    [(private(local_epochs=2), 1 / 6, 36), (private(local_steps=6), 1 / 6, 18), (private("fedsgd"), 1, 3)],
)
def test_another_accountant_finds_the_same_epsilon(specification, rate, steps):
    planned = planned_steps(lab.prepare(specification, task()), 0)
    assert (planned.rate, planned.steps) == (rate, steps)
    assert epsilon(planned.noise, rate, steps, 1e-5) == pytest.approx(3, rel=0.01)


@pytest.mark.parametrize(
    "changes", [{"model": Mixing}, {"model": Recurrent}, {"loss": nn.CrossEntropyLoss(torch.tensor([0.1, 0.2, 30]))}]
)
def test_each_record_adds_only_its_own_clipped_gradient(changes):
    learner = Runtime(lab.prepare(private(), task(**changes))).make_learner()
    model, expected = task(**changes).model(), 0
    nn.utils.vector_to_parameters(learner.initial_weights.clone(), model.parameters())
    weight = changes["loss"].weight if "loss" in changes else None
    for inputs, target in zip(*DATA, strict=True):
        loss = nn.functional.cross_entropy(model(inputs[None]), target[None], weight, reduction="sum")
        own = nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        expected += own * min(1, 0.5 / own.norm())
    torch.testing.assert_close(gradient(learner, Mechanism(np.arange(24), 1.0, 0.5, 0.0, False)), expected / 24)


@pytest.mark.parametrize("secret", [False, True])
def test_records_and_noise_are_drawn_as_the_accountant_assumes(secret):
    """All records are equal, so a gradient shows how many were drawn. The bounds are six standard errors wide."""
    equal = task(train=(INPUTS[[0] * 24], DATA[1][[0] * 24]), classes=3)
    learner = Runtime(lab.prepare(private(), equal)).make_learner()
    quiet = Mechanism(np.arange(24), 0.25, 0.01, 1e-6, secret)
    counts = np.array([float(gradient(learner, quiet, step).norm()) * 6 / 0.01 for step in range(300)])
    assert counts.mean() == pytest.approx(6, abs=0.75)
    assert counts.var() == pytest.approx(4.5, abs=2.3)
    loud = quiet._replace(noise=600.0)
    assert float(torch.cat([gradient(learner, loud, step) for step in range(50)]).std()) == pytest.approx(1, abs=0.1)
    assert gradient(learner, loud).equal(gradient(learner, loud)) != secret


def test_what_the_bound_would_not_cover_is_refused():
    with pytest.raises(UserError, match="cannot protect the 8 statistics"):
        lab.prepare(private(), task(model=lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))))
    with pytest.raises(UserError, match="remove --kernels native"):
        lab.prepare(replace(private(), kernels="native"), task())
    with pytest.raises(UserError, match="computes the gradients itself"):
        lab.prepare(private(), task(update=update, optimizer=lambda model: torch.optim.SGD(model.parameters())))
    for name in ("ditto", "moon", "fedrep", "fedasync"):
        with pytest.raises(UserError, match=f"{name} cannot use --strategy.privacy"):
            lab.prepare(private(name), task())

    class Variant(STRATEGIES["fedavg"]):
        pass

    with pytest.raises(UserError, match="cannot count the steps of variant"):
        lab.prepare(replace(private(), strategy=Variant(privacy=RecordPrivacy(3))), task())


def test_a_run_with_dropout_resumes_bit_for_bit(tmp_path):
    def stop(row):
        if row["completed"] == 1:
            raise KeyboardInterrupt

    dropping = task(model=lambda: nn.Sequential(nn.Linear(4, 5), nn.ReLU(inplace=True), nn.Dropout(), nn.Linear(5, 3)))
    with pytest.raises(KeyboardInterrupt):
        lab.train(private("scaffold"), task=dropping, out=tmp_path / "stopped", observer=stop)
    stopped, whole = (lab.train(private("scaffold"), task=dropping, out=tmp_path / out) for out in ("stopped", "whole"))
    assert (stopped / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()


class Renormalising(nn.Embedding):
    """Shortens the rows that it looks up, in place."""

    def __init__(self):
        super().__init__(4, 3, max_norm=0.1)

    def forward(self, x):
        return super().forward(x.argmax(1))


@pytest.mark.parametrize("train", [DATA, list(zip(*DATA, strict=True))], ids=["tensors", "items"])
def test_a_record_leaves_no_trace_in_the_weights(train):
    """Only the gradient gets noise, so any other change would show which records were drawn."""
    learner = Runtime(lab.prepare(private(), task(model=Renormalising, train=train))).make_learner()
    learner.mechanism_of = lambda rank: Mechanism(np.arange(4), 1.0, 0.5, 0.0, False)
    before = torch.ones_like(learner.initial_weights)
    assert learner.gradient(weights := before.clone(), Batch(np.arange(2), 0), 0)[0].any()
    assert weights.equal(before)
