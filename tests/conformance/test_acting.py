"""Workers that make their own data: nearly every strategy that leaves the model whole trains them, on both clusters."""

from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import pytest
import torch
from pool import ProcessPool
from table import ALIKE_ROUNDS, Interrupt, Run, distance, specify, train

from manyhands import lab
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.rl.environments import CartPole, GridWorld
from manyhands.plugins.rl.policy import mlp
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.strategies.base import DividedModel
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

REFUSED = {
    **dict.fromkeys(["fedper", "fedrep", "moon"], "needs a model with one last layer"),
    "ditto": "train two models",
}
"""why they cannot learn from actions: actor and critic have a last layer each, and one model chooses the actions"""
NAMES = [name for name in STRATEGIES if not isinstance(parse_strategy(name), DividedModel) and name not in REFUSED]
SYNCHRONOUS = ["all-reduce", "data-parallel", "parameter-server", "gossip", "streaming-diloco", "fedsgd", "scaffold"]
"""one for each way in which a worker's weights reach its actor"""
HALTING = "fedavg:over_selection=0.5,fraction=0.6"
"""the server stops one of three clients in each round"""
ALIKE = ("elastic-averaging", "fedasync")
"""they give their actors new weights as decoupled-diloco and fedbuff do"""
ASYNCHRONOUS = [name for name in NAMES if parse_strategy(name).order_matters and name not in ALIKE]
ASYNCHRONOUS += ["parameter-server:consistency=async", HALTING]


def walking() -> Task:
    """Short walks: an epoch is a few turns of acting for each of three workers."""
    return acting_task(GridWorld(), copies=2, steps=300)


def shared(name: str) -> Specification:
    return specify(name, workers=3, optimizer=AdamW(weight_decay=0.0), lr=1e-3, batch_size=16, test_samples=2)


@pytest.fixture(scope="module")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    """Each strategy is simulated once for all the tests here, which do not change its folder."""

    @cache
    def run(name: str) -> Run:
        return train(shared(name), walking(), tmp_path_factory.mktemp("simulated") / "run")

    return run


@pytest.fixture(scope="module")
def run_processes(tmp_path_factory: pytest.TempPathFactory, pool: Callable[[int], ProcessPool]) -> Callable[[str], Run]:
    @cache
    def run(name: str) -> Run:
        specification = shared(name)
        return pool(specification.nodes).train(specification, walking(), tmp_path_factory.mktemp("real") / "run")

    return run


@pytest.mark.parametrize("name", REFUSED)
def test_a_strategy_that_cannot_learn_from_actions_is_refused(name: str) -> None:
    with pytest.raises(UserError, match=f"{name} {REFUSED[name]}"):
        lab.prepare(shared(name), walking())


@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_processes_live_through_the_same_as_the_simulation(
    name: str, simulate: Callable[[str], Run], run_processes: Callable[[str], Run]
) -> None:
    simulated, real = simulate(name), run_processes(name)
    assert distance(simulated.weights, real.weights) <= 1e-6
    for row, other in zip(simulated.history, real.history, strict=True):
        same = ("environment_steps", "samples", "test_return", "test_episode_length")
        assert [row.get(key) for key in same] == [other.get(key) for key in same]
    assert simulated.history[-1]["environment_steps"] >= 500


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_an_asynchronous_run_is_repeated_to_the_same_weights(
    name: str, run_processes: Callable[[str], Run], tmp_path: Path
) -> None:
    real = run_processes(name)
    replayed = Run(lab.replay(real.folder, task=walking(), out=tmp_path / "replayed"))
    assert distance(replayed.weights, real.weights) <= 1e-6


def test_a_learner_that_is_tested_meanwhile_learns_the_same(tmp_path: Path) -> None:
    task = acting_task(CartPole(), partial(mlp, (4,), 2, width=256), steps=200)
    strategy, cluster = parse_strategy("impala"), Processes(threads=1)
    specification = Specification(
        strategy=strategy, cluster=cluster, workers=2, epochs=20, batch_size=4, test_samples=3
    )
    real = Run(lab.train(specification, task=task, out=tmp_path / "real"))
    replayed = Run(lab.replay(real.folder, task=task, out=tmp_path / "replayed"))
    assert [row["test_return"] for row in replayed.history] == [row["test_return"] for row in real.history]


@pytest.mark.parametrize("name", ["all-reduce", "parameter-server", "streaming-diloco", "scaffold"])
def test_a_resumed_run_is_uninterrupted(name: str, simulate: Callable[[str], Run], tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt):
        train(shared(name), walking(), tmp_path / "broken", observer=Interrupt(2))
    completed = next(RunFolder(tmp_path / "broken").read_checkpoints())[0]["completed"]
    assert completed in (1, 2)  # a run that has skipped a large checkpoint writes one as it stops
    assert Run(lab.resume(tmp_path / "broken", task=walking())).files() == simulate(name).files()


ACT_ALIKE = (
    *ALIKE_ROUNDS,
    *ALIKE,
    "demo",
    "peer-gradients",
    "local-sgd",
    "slow-momentum",
    "sparse-loco",
    "noloco",
    "push-sum",
)
"""they act and learn in the same turns as another strategy"""


@pytest.mark.parametrize("name", [name for name in NAMES if name not in ACT_ALIKE or name in SYNCHRONOUS])
def test_acting_has_its_own_account_and_a_dry_run_knows_its_time(name: str, simulate: Callable[[str], Run]) -> None:
    run = simulate(name)
    actors = [node for node in run.ledger["nodes"] if node["seconds"].get("acting")]
    assert {node["role"] for node in actors} == {"worker"}
    for node in run.ledger["nodes"]:
        seconds = sum(value for key, value in node["seconds"].items() if key != "hidden_communication")
        assert seconds == pytest.approx(run.ledger["seconds"], rel=1e-6)
    assert torch.isfinite(run.weights).all()
    assert lab.dry_run(shared(name), task=walking()).seconds == run.ledger["seconds"]
