"""Federated methods, compared with a loop in numpy (`reference`) where ``references`` does not compare them."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from reference import CLASSES, FEATURES, LR, World, specify, state, trained

from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.strategies import (
    FedAsync,
    FedAvg,
    FedBuff,
    FedDyn,
    FedNova,
    FedPer,
    FedProx,
    FedSGD,
    Moon,
    ParameterServer,
    Scaffold,
    parse_strategy,
)
from manyhands.strategies.asynchronous import (
    STALENESS,
    Asynchronous,
    HingeDiscount,
    PolynomialDiscount,
)
from manyhands.strategies.fedopt import ServerAdagrad, ServerAdam, ServerSGD
from manyhands.tasks.partition import Iid
from manyhands.trainer.options.cluster import Simulated
from manyhands.updates.aggregation import Median
from manyhands.utils import seeds
from manyhands.utils.errors import UserError

HALF = 2
"""the size of a cohort with half of the clients"""


def close(expected: Any, actual: Any) -> None:
    np.testing.assert_allclose(actual, expected, rtol=2e-4, atol=2e-6)


@pytest.mark.slow
def test_scaffold_with_plain_sgd_is_option_two(tmp_path: Path) -> None:
    """Karimireddy et al. 2020, algorithm 1."""
    specification = specify(Scaffold(fraction=0.5, server_lr=0.7), rounds=4, optimizer=SGD())
    world = World(specification)
    x, c, c_of = world.start, 0 * world.start, dict.fromkeys(world.workers, 0 * world.start)
    for number in range(4):
        cohort = world.cohort(HALF, number)
        changes, variate_changes = [], []
        for i in cohort:
            y, steps = world.local(i, x, lambda w, c=c, own=c_of[i]: c - own, 0.0)
            plus = c_of[i] - c + (x - y) / (steps * LR)
            changes.append(y - x)
            variate_changes.append(plus - c_of[i])
            c_of[i] = plus
        x, c = x + 0.7 * np.mean(changes, 0), c + HALF / 4 * np.mean(variate_changes, 0)
    close(x, trained(specification, tmp_path / "run"))
    close(c, state(tmp_path / "run", 4, "variate"))
    for i in {client for number in range(4) for client in world.cohort(HALF, number)}:
        close(c_of[i], state(tmp_path / "run", i, "variate"))


@pytest.mark.slow
def test_scaffolds_variates_are_mean_gradients_also_with_momentum(tmp_path: Path) -> None:
    """Computed with K · lr, they would be longer than the gradients, and grow. All batches are full here."""
    strategy = Scaffold(local_epochs=5)
    specification = specify(strategy, rounds=40, optimizer=SGD(momentum=0.8), batch_size=100)
    weights = trained(specification, tmp_path / "run")
    world = World(specification)
    for client in world.workers:
        gradient = world.gradient(weights, np.concatenate(list(world.batches(client))))
        variate = state(tmp_path / "run", client, "variate")
        assert np.linalg.norm(variate - gradient) <= 0.1 * np.linalg.norm(gradient)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FedAsync(fraction=0.5), FedBuff(fraction=0.5, buffer=3)])
def test_fast_clients_train_more_but_never_more_at_once_than_the_fraction(
    strategy: Asynchronous, tmp_path: Path
) -> None:
    """The server starts only idle clients. While the slow one trains, twenty updates of each other one arrive."""
    specification = specify(strategy, rounds=60, workers=6, cluster=Simulated(slow=("0:20",)), partition=Iid())
    trained(specification, tmp_path / "run")
    nodes = RunFolder(tmp_path / "run").read_json("ledger.json")["nodes"]
    jobs = [node["messages_sent"] for node in nodes[:6]]
    assert sum(jobs) == nodes[6]["messages_sent"] == 60 * 6
    assert jobs[0] < min(jobs[1:])
    assert 10 < max(int(staleness) for staleness in nodes[6]["staleness"]) < 60


def test_discounts_start_at_one_and_never_increase() -> None:
    for name in STALENESS:
        factors = [STALENESS.parse(name).factor(versions) for versions in range(30)]
        assert factors[0] == 1
        assert min(factors) > 0
        assert factors == sorted(factors, reverse=True)
    assert [HingeDiscount(10, 4).factor(versions) for versions in (4, 5)] == [1, pytest.approx(1 / 11)]
    assert PolynomialDiscount(0.5).factor(3) == pytest.approx(0.5)


@pytest.mark.slow
def test_moon_refuses_a_model_without_hidden_layers() -> None:
    with pytest.raises(UserError, match="this model has no layer before it, so they never change: use a deeper model"):
        World(specify(Moon()))
    World(specify(Moon(mu=0)))


@pytest.mark.slow
def test_fedper_with_a_single_layer_trains_each_client_alone(tmp_path: Path) -> None:
    specification = specify(FedPer())
    world = World(specification)
    close(world.start, trained(specification, tmp_path / "run"))
    for client in world.workers:
        weights = world.start
        for _ in range(3):
            weights, _ = world.local(client, weights)
        close(weights, state(tmp_path / "run", client, "personal"))
    nodes = RunFolder(tmp_path / "run").read_json("ledger.json")["nodes"]
    assert [node["bytes_sent"] for node in nodes] == [0] * 5


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [4, 100])
def test_fedsgd(batch_size: int, tmp_path: Path) -> None:
    """McMahan et al. 2017, section 2: w ← w − lr Σ (n_k / n) g_k; the server has the optimizer."""
    specification = specify(FedSGD(), optimizer=SGD(momentum=0.8), batch_size=batch_size)
    world = World(specification)
    x, velocity = world.start, 0 * world.start
    for _ in range(3):
        velocity = 0.8 * velocity + world.gradient(x, np.arange(len(world.targets)))
        x = x - LR * velocity
    close(x, trained(specification, tmp_path / "run"))
    history = RunFolder(tmp_path / "run").read_history()
    assert history[-1]["samples"] == 3 * len(world.targets)


@pytest.mark.slow
def test_local_steps_continue_the_stream_of_batches(tmp_path: Path) -> None:
    """Each client takes five steps with seven samples. The next round continues its stream of batches."""
    specification = specify(FedAvg(local_steps=5), rounds=2)
    world = World(specification)
    x, cohort = world.start, list(world.workers)
    for _ in range(2):
        ends = []
        for client in cohort:
            y = x.copy()
            for _ in range(5):
                y -= LR * world.gradient(y, world.nodes[client].next_batch().indices)
            ends.append(y)
        x = world.shares(cohort) @ np.array(ends)
    close(x, trained(specification, tmp_path / "run"))


REFUSED: list[tuple[Any, dict[str, Any], str]] = [
    (FedProx, {"mu": -1}, "--strategy.mu of fedprox must be from 0 to 1e.09, not -1"),
    (FedProx, {"mu": float("nan")}, "--strategy.mu of fedprox must be from 0 to 1e.09, not nan"),
    (FedNova, {"mu": -0.1}, "--strategy.mu of fednova must be from 0 to"),
    (Moon, {"mu": -1}, "--strategy.mu of moon must be from 0 to"),
    (Moon, {"temperature": 0}, "--strategy.temperature of moon must be above 0, not 0"),
    (Scaffold, {"server_lr": 0}, "--strategy.server-lr of scaffold must be above 0, not 0"),
    (FedDyn, {"alpha": 0}, "--strategy.alpha of feddyn must be above 0, not 0"),
    (FedAsync, {"alpha": 1.1}, r"--strategy.alpha of fedasync must be above 0 and at most 1, not 1.1"),
    (FedAsync, {"deadline": "3s"}, "fedasync cannot use --strategy.deadline, because it never waits for slow clients"),
    (FedBuff, {"over_selection": 0.3}, "fedbuff cannot use --strategy.over-selection, because it never waits"),
    (FedBuff, {"buffer": 0}, "--strategy.buffer of fedbuff must be at least 1, not 0"),
    (FedPer, {"layers": -1}, "--strategy.layers of fedper must be at least 0, not -1"),
    (FedSGD, {"local_epochs": 2}, "it takes no local steps, only one gradient over all of a client's samples"),
    (FedSGD, {"local_steps": 2}, "fedsgd cannot use --strategy.local-steps"),
    (FedAvg, {"local_steps": -2}, "--strategy.local-steps of fedavg must be from 0 to 10,000,000, not -2"),
    (ServerSGD, {"lr": 0}, "lr must be above 0, not 0"),
    (ServerAdam, {"beta2": 1}, "beta2 must be at least 0 and below 1, not 1"),
    (ServerAdagrad, {"tau": 0}, "tau must be above 0 and at most"),
    (PolynomialDiscount, {"a": -1}, "a must be at least 0, not -1"),
]


@pytest.mark.parametrize(("kind", "options", "complaint"), REFUSED)
def test_invalid_options_are_refused(kind: Any, options: dict[str, Any], complaint: str) -> None:
    with pytest.raises(UserError, match=complaint) as refusal:
        kind(**options)
    assert "\n" not in str(refusal.value)


def test_fedper_refuses_more_layers_than_the_model_has() -> None:
    with pytest.raises(UserError, match=r"--strategy.layers 2 is more than the number of linear layers in the model"):
        World(specify(FedPer(layers=2)))


def test_personal_layers_do_not_work_with_layerwise_compression() -> None:
    with pytest.raises(UserError, match="powersgd:2, because its clients keep some of the layers"):
        parse_strategy("fedbn:compression=powersgd:2")


def test_the_model_has_the_size_of_the_reference() -> None:
    assert len(World(specify(FedAvg(), partition=Iid())).start) == CLASSES * (FEATURES + 1)
    assert replace(specify(FedAvg()), rounds=2).total == 2


@pytest.mark.slow
def test_bucketing_gives_an_aggregation_the_means_of_random_groups(tmp_path: Path) -> None:
    """Karimireddy et al. 2022, algorithm 1, with the median of three groups."""
    rounds, size = 3, 2
    specification = specify(FedAvg(aggregation=Median(), bucket=size), rounds=rounds, workers=6)
    world = World(specification)
    x = world.start
    for number in range(rounds):
        changes = [world.local(i, x, lambda w: 0 * w)[0] - x for i in world.workers]
        order = seeds.stream(specification.seed, "buckets", number).permutation(len(changes))
        groups = [order[start : start + size] for start in range(0, len(order), size)]
        x = x + np.median([np.mean([changes[i] for i in group], axis=0) for group in groups], axis=0)
    close(x, trained(specification, tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 2])
def test_a_parameter_server_has_new_buckets_in_each_step(servers: int, tmp_path: Path) -> None:
    """Each batch has all samples of its worker, so an epoch is one step."""
    strategy = ParameterServer(aggregation=Median(), bucket=2, servers=servers)
    specification = specify(strategy, rounds=None, epochs=3, workers=6, batch_size=100, partition=Iid())
    world = World(specification)
    x = world.start
    for step in range(3):
        gradients = np.array([world.gradient(x, np.concatenate(list(world.batches(i)))) for i in world.workers])
        pairs = seeds.stream(specification.seed, "buckets", step).permutation(6).reshape(3, 2)
        x = x - LR * np.median(gradients[pairs].mean(1), axis=0)
    close(x, trained(specification, tmp_path))


@pytest.mark.parametrize(
    ("strategy", "problem"),
    [
        ("fedavg:bucket=2", "needs a robust aggregation, not mean"),
        ("fedavg:bucket=8,aggregation=median", "averages all 8 replies"),
        ("parameter-server:bucket=2,consistency=async", "needs a robust aggregation, not uniform"),
        ("fedbuff:bucket=2,aggregation=median", "fedbuff cannot use --strategy.bucket"),
        ("fedavg:bucket=2,aggregation=krum:1", "at least 5 clients, but gets only 4"),
    ],
)
def test_impossible_buckets_are_refused(strategy: str, problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        parse_strategy(strategy).check(8)


@pytest.mark.slow
def test_a_private_variate_does_not_show_how_many_clients_have_replied(tmp_path: Path) -> None:
    """Each client takes part with a probability, so rounds have different numbers."""
    shares = []

    class Noting(Scaffold):
        def weight_share(self, node, clients):
            shares.append(super().weight_share(node, clients))
            return shares[-1]

    trained(specify(Noting(fraction=0.5, privacy="dp:1,1"), rounds=12), tmp_path / "run")
    assert set(shares) == {0.5}


@pytest.mark.slow
@pytest.mark.parametrize(("method", "name"), [("feddyn", "memory"), ("scaffold", "variate")])
def test_the_server_remembers_the_weighted_mean_of_unequal_clients(method: str, name: str, tmp_path: Path) -> None:
    """h = Σ pᵢ gᵢ and c = Σ pᵢ cᵢ, also if only some clients take part in a round."""
    specification = specify(parse_strategy(f"{method}:fraction=0.5,aggregation=mean"), optimizer=SGD())
    world = World(specification)
    trained(specification, tmp_path)
    clients = {client for number in range(3) for client in world.cohort(HALF, number)}
    total = sum(world.samples[client] * state(tmp_path, client, name) for client in clients)
    close(total / world.samples.sum(), state(tmp_path, 4, name))
