"""One worker is plain SGD, whatever the strategy."""

from dataclasses import replace
from pathlib import Path

import pytest
from table import (
    CRAFT,
    EXTRA,
    ON_DATA,
    Run,
    batches,
    cosine,
    craft,
    distance,
    flat,
    initial_module,
    plain_sgd,
    specify,
    task_of,
    train,
)
from torch import Tensor, nn
from toys import Normed, Plain, toy

from manyhands import lab
from manyhands.nodes.layout import Layout
from manyhands.optim.schedule import Cosine
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.runtime import Runtime

pytestmark = pytest.mark.usefixtures("examined_once")


def test_every_variant_is_of_a_registered_strategy() -> None:
    assert EXTRA.keys() <= STRATEGIES.keys()


OTHERWISE = {
    "demo": "compression=none",
    "diloco": "outer_lr=1,outer_momentum=0",
    "eager-diloco": "outer_lr=1,outer_momentum=0",
    "fedasync": "alpha=1,rho=0",
    "fedbuff": "buffer=1,server_lr=1",
    "fednova": "mu=0",
    "fedopt": "server_optimizer=sgd",
    "fedprox": "mu=0",
    "fedrep": "layers=0",
    "noloco": "outer_lr=1,outer_momentum=0",
    "scaffold": "server_lr=1",
    "slow-momentum": "slow_momentum=0",
    "sparse-loco": "compression=none",
    "streaming-diloco": "outer_lr=1,outer_momentum=0,own_share=1",
}
"""options with which strategies leave out what they do beside averaging"""
AT_ONCE = "fedsgd"
"""takes all samples at once, and has a test of its own below"""
NEVER = (AT_ONCE, "decoupled-diloco", "ditto", "elastic-averaging", "feddyn")
"""strategies that differ from plain SGD even with one worker; tests/references compares them with their papers"""


def plainly(variant: str) -> str:
    name, _, options = variant.partition(":")
    return f"{name}:{options},{OTHERWISE[name]}" if name in OTHERWISE else variant


CHOSEN = [
    *ON_DATA,
    *(f"all-reduce:collective={name}" for name in ("ring", "tree", "halving-doubling", "star")),
    *("gossip:topology=one-peer-exponential", "parameter-server:servers=2,consistency=async,staleness_aware=true"),
    *("pipeline:schedule=zero-bubble", "streaming-sgd:period=2,overlap=2,reduce=slices", "zero:stage=3"),
]
"""all strategies, and the options for which it is a special case to have no other worker"""
PLAIN = [plainly(variant) for variant in CHOSEN if not variant.startswith(NEVER)]


@pytest.mark.slow
@pytest.mark.parametrize("variant", PLAIN)
def test_one_worker_is_plain_sgd(variant: str, tmp_path: Path) -> None:
    task = task_of(variant, Normed, samples=80)  # ten whole batches, so that streams and passes draw the same ones
    specification = specify(variant, workers=1, optimizer=craft(variant), schedule=Cosine())
    run = train(specification, task, tmp_path / "run")
    steps = run.history[-1]["samples"] // specification.batch_size
    assert steps >= 20
    # In a federated round the learning rate stands still, and the optimiser starts anew.
    period = steps // specification.total if specification.strategy.unit == "round" else None
    plain = plain_sgd(
        initial_module(specification, task),
        (indices for (indices,) in batches(specification, task)),
        task,
        cosine(specification.lr, steps, period or 1),
        craft(variant),
        period,
    )
    assert distance(plain, whole(run, specification, task)) <= 1e-6


def whole(run: Run, specification: Specification, task: Task) -> Tensor:
    """The weights of the run's model, with those of the worker where it has some of its own."""
    learner = Runtime(lab.prepare(specification, task)).make_learner()
    personal = specification.strategy.personal(Layout.of(learner.module))
    if personal is None:
        return run.weights
    weights = learner.flatten(run.tensors)
    weights[personal] = Checkpoint.load(RunFolder(run.folder)).tensors_of(0)["state/personal"]
    return flat(learner.state_dict(weights))


@pytest.mark.slow
@pytest.mark.parametrize("model", [Plain, Normed])
def test_one_worker_that_takes_all_samples_at_once_is_full_batch_sgd(model: type[nn.Module], tmp_path: Path) -> None:
    """The optimiser is the server's, and goes on from round to round."""
    task = toy(model, samples=80)
    specification = specify(AT_ONCE, 1, optimizer=CRAFT, schedule=Cosine(), batch_size=80, epochs=20)
    run = train(specification, task, tmp_path / "run")
    plain = plain_sgd(
        initial_module(specification, task),
        (indices for (indices,) in batches(specification, task)),
        task,
        cosine(specification.lr, 20),
        CRAFT,
    )
    assert distance(plain, run.weights) <= 1e-6
    small = train(replace(specification, batch_size=9), task, tmp_path / "small")
    if model is Plain:  # batch norm sees what is computed at once
        assert distance(plain, small.weights) <= 1e-6
    assert small.history[-1]["samples"] == run.history[-1]["samples"] == 20 * 80
