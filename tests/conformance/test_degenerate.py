"""Special cases in which one strategy is another."""

from collections.abc import Callable
from functools import cache
from itertools import cycle, product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from table import ON_DATA, Run, batches, distance, flat, initial_module, plain_sgd, specify, task_of, train
from torch import Tensor
from toys import Normed, toy

from manyhands import lab
from manyhands.nodes.collectives import COLLECTIVES
from manyhands.optim.optimizers import SGD
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import PARTITIONS

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

Skewed = Callable[..., Run]
MOMENTUM = {"optimizer": SGD(momentum=0.9)}
FULL_BATCH = {"batch_size": 240, "epochs": 20, "partition": PARTITIONS.parse("dirichlet:1")}

AS_ONE: dict[str, tuple[str, dict[str, Any]]] = {
    "single": ("single", MOMENTUM),
    "all-reduce": ("all-reduce", MOMENTUM),
    "data-parallel": ("data-parallel", MOMENTUM),
    "demo": ("demo:compression=none", MOMENTUM),
    "diloco": ("diloco:period=1,outer_lr=1,outer_momentum=0", MOMENTUM),
    "ditto": ("ditto", FULL_BATCH | {"epochs": 40}),
    "fedavg": ("fedavg", FULL_BATCH),
    "fedbn": ("fedbn", FULL_BATCH),
    "feddyn": ("feddyn:alpha=5,aggregation=mean", FULL_BATCH),
    "fednova": ("fednova", FULL_BATCH),
    "fedopt": ("fedopt:server_optimizer=sgd", FULL_BATCH),
    "fedper": ("fedper:layers=0", FULL_BATCH),
    "fedprox": ("fedprox:mu=5", FULL_BATCH),
    "fedrep": ("fedrep:layers=0", FULL_BATCH),
    "fedsgd": ("fedsgd", FULL_BATCH | MOMENTUM),
    "gossip": ("gossip:topology=complete,order=adapt-then-combine", MOMENTUM),
    "local-sgd": ("local-sgd:period=1", MOMENTUM),
    "moon": ("moon:mu=0", FULL_BATCH),
    "parameter-server": ("parameter-server", MOMENTUM),
    "peer-gradients": ("peer-gradients", MOMENTUM),
    "pipeline": ("pipeline", MOMENTUM),
    "post-local-sgd": ("post-local-sgd:period=1", MOMENTUM),
    "push-sum": ("push-sum:topology=complete", MOMENTUM),
    "scaffold": ("scaffold:aggregation=mean", FULL_BATCH),
    "slow-momentum": ("slow-momentum:period=1,slow_momentum=0", MOMENTUM),
    "sparse-loco": ("sparse-loco:period=1,compression=none", MOMENTUM),
    "streaming-diloco": ("streaming-diloco:period=1,fragments=1,overlap=0,outer_lr=1,outer_momentum=0", MOMENTUM),
    "tensor-parallel": ("tensor-parallel", MOMENTUM),
    "zero": ("zero", MOMENTUM),
}
"""for each strategy the options with which N workers with batches of b are one with batches of N · b"""
LONGER = {"feddyn": 2}
"""strategies whose steps are then so many times as long"""
NEVER_ONE = {
    "ad-psgd",
    "alone",
    "decoupled-diloco",
    "eager-diloco",
    "elastic-averaging",
    "fedasync",
    "fedbuff",
    "noloco",
    "streaming-sgd",
}
"""strategies whose workers differ by design: no option makes them one"""


def test_every_strategy_states_when_it_is_large_batch_sgd() -> None:
    assert AS_ONE.keys() | NEVER_ONE == {*ON_DATA}
    late_in_pairs_or_never = {"eager-diloco", "streaming-sgd", "noloco", "alone"}
    assert {name for name in NEVER_ONE if not parse_strategy(name).order_matters} == late_in_pairs_or_never


@pytest.mark.parametrize("name", AS_ONE)
def test_many_workers_are_one_with_all_their_samples(name: str, tmp_path: Path) -> None:
    variant, options = AS_ONE[name]
    task = task_of(name)
    specification = specify(variant, workers=4, **({"epochs": 3, "evaluate_every": 20} | options))
    steps = specification.total * lab.prepare(specification, task).plan.steps_per_epoch
    assert steps >= 20
    run = train(specification, task, tmp_path / "run")
    plain = plain_sgd(
        initial_module(specification, task),
        (np.concatenate(parts) for parts in batches(specification, task)),
        task,
        [specification.lr * LONGER.get(name, 1)] * steps,
        specification.chosen_optimizer,
    )
    assert distance(plain, run.weights) <= 1e-6


def test_gossip_on_the_complete_graph_averages_all_weights_after_each_step(tmp_path: Path) -> None:
    options = MOMENTUM | {"partition": PARTITIONS.parse("dirichlet:0.5")}
    gossip, averaging = (
        train(specify(variant, workers=5, **options), toy(Normed), tmp_path / variant.partition(":")[0])
        for variant in ("gossip:topology=complete,order=adapt-then-combine", "local-sgd:period=1")
    )
    assert distance(averaging.weights, gossip.weights) <= 1e-6
    assert gossip.history[-1]["consensus"] <= 1e-6


def test_sparse_graphs_do_not_reach_consensus_in_one_step(tmp_path: Path) -> None:
    """Nine workers: what holds on the complete graph must not hold by accident on the others."""
    consensus = {
        topology: train(
            specify(f"gossip:topology={topology},order=adapt-then-combine", workers=9), toy(), tmp_path / topology
        ).history[-1]["consensus"]
        for topology in ("ring", "torus", "exponential", "complete")
    }
    assert consensus["ring"] > consensus["torus"] > consensus["exponential"] > 100 * consensus["complete"]


def test_a_server_that_waits_for_all_is_all_reduce_by_another_route(tmp_path: Path) -> None:
    server, ring = (
        train(specify(variant, workers=3, **MOMENTUM), toy(Normed), tmp_path / variant)
        for variant in ("parameter-server", "all-reduce")
    )
    assert distance(ring.weights, server.weights) <= 1e-6


@pytest.fixture(scope="module")
def skewed(tmp_path_factory: pytest.TempPathFactory) -> Skewed:
    """Runs a variant on a task with batch norm and skewed data, once for all the tests here.

    Of these, batches of ten leave no last one of a single sample, on which batch norm cannot train.
    """

    @cache
    def run(variant: str, workers: int = 4, **options: Any) -> Run:
        given = MOMENTUM | {"partition": PARTITIONS.parse("dirichlet:0.5"), "epochs": 3, "batch_size": 10} | options
        return train(specify(variant, workers, evaluate_every=3, **given), toy(Normed), tmp_path_factory.mktemp("run"))

    return run


SAME = {
    "stale-synchronous with bound 0 is synchronous": ("parameter-server:consistency=ssp:0", "parameter-server"),
    "many servers are one": ("parameter-server:servers=5", "parameter-server"),
    "many asynchronous servers are one, where none is late": (
        "parameter-server:servers=3,consistency=ssp:0",
        "parameter-server",
    ),
    "a torus of one row is a ring": ("gossip:topology=torus:1", "gossip:topology=ring"),
    "push-sum on a complete graph averages": ("push-sum:topology=complete", "local-sgd:period=1"),
    "push-sum on a graph that is balanced is gossip": (
        "push-sum:topology=one-peer-exponential",
        "gossip:topology=one-peer-exponential,order=adapt-then-combine",
    ),
    "post-local that never switches back is local": ("post-local-sgd:switch=0,period=3", "local-sgd:period=3"),
    "slow momentum of none is local": ("slow-momentum:slow_momentum=0,period=3", "local-sgd:period=3"),
    "diloco with outer SGD(1) is local": ("diloco:outer_lr=1,outer_momentum=0,period=3", "local-sgd:period=3"),
    "one fragment for which all wait": ("streaming-diloco:fragments=1,overlap=0", "diloco"),
    "sparse progress of which everything is sent": ("sparse-loco:compression=none,period=3", "local-sgd:period=3"),
    "nobody is pulled": ("fedprox:mu=0", "fedavg"),
    "a server that steps by SGD(1) averages": ("fedopt:server_optimizer=sgd", "fedavg"),
    "no contrast": ("moon:mu=0", "fedavg"),
    "no layer stays": ("fedper:layers=0", "fedavg"),
    "no layer is trained first": ("fedrep:layers=0", "fedavg"),
    "how far a single client goes does not matter": ("fednova:mu=0,fraction=0.25", "fedavg:fraction=0.25"),
}


@pytest.mark.parametrize("case", SAME)
def test_one_strategy_is_another(case: str, skewed: Skewed) -> None:
    one, other = map(skewed, SAME[case])
    assert distance(other.weights, one.weights) <= 1e-6


def test_a_single_pair_averages(skewed: Skewed) -> None:
    one, other = skewed("noloco:outer_lr=1,outer_momentum=0,period=4", 2), skewed("local-sgd:period=4", 2)
    assert distance(other.weights, one.weights) <= 1e-6


ROUNDS = {"epochs": None, "rounds": 3}
ALIKE = {
    "variates are zero in the first round": ("scaffold:aggregation=mean", "fedavg", {"epochs": None, "rounds": 1}),
    "all clients take as many steps": ("fednova:local_steps=5", "fedavg:local_steps=5", ROUNDS),
    "all are pulled, and take as many steps": ("fednova:local_steps=5,mu=1", "fedprox:local_steps=5,mu=1", ROUNDS),
    "a single step, for which nothing pulls": ("fedprox:local_steps=1,mu=1", "fedavg:local_steps=1", ROUNDS),
    "the server steps by all gradients": ("fedsgd", "fedavg", {"batch_size": 240, "optimizer": SGD()}),
}
"""the same under these options"""


@pytest.mark.parametrize("case", ALIKE)
def test_one_federated_method_is_another(case: str, skewed: Skewed) -> None:
    variant, parent, options = ALIKE[case]
    one, other = skewed(variant, **options), skewed(parent, **options)
    assert distance(other.weights, one.weights) <= 1e-6


def test_without_norms_nothing_stays_with_the_clients(tmp_path: Path) -> None:
    options = MOMENTUM | {"partition": PARTITIONS.parse("dirichlet:0.5")}
    runs = [train(specify(name, 4, **options), toy(), tmp_path / name) for name in ("fedbn", "fedavg")]
    assert runs[0].weights.equal(runs[1].weights)


def test_post_local_with_period_one_is_all_reduce(skewed: Skewed) -> None:
    """But for batch statistics, which all-reduce leaves to each worker."""
    one, other = skewed("post-local-sgd:period=1,switch=0.5"), skewed("all-reduce")
    assert distance(parameters(other), parameters(one)) <= 1e-6


def parameters(run: Run) -> Tensor:
    return flat({name: tensor for name, tensor in run.tensors.items() if "running" not in name})


SIZE = 6 * 8 + 8 + 8 * 3 + 3
"""of the toy model's parameters"""


@pytest.fixture(scope="module")
def with_momentum(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    """Each variant is run once for all the tests here."""

    @cache
    def run(variant: str) -> Run:
        given = specify(variant, workers=4, epochs=3, evaluate_every=3, **MOMENTUM)
        return train(given, toy(samples=128), tmp_path_factory.mktemp("momentum") / "run")

    return run


LOSSLESS = ["top-k:1.0", f"random-k:{SIZE}", "powersgd:8"]
EXCHANGES = ["all-reduce", "fedavg"]
"""a mean of all workers, and a message to one node"""
OTHERS = [
    *("all-reduce:collective=ring", "parameter-server", "peer-gradients", "data-parallel", "post-local-sgd:period=3"),
    *("slow-momentum:period=3", "diloco:period=3", "fedbuff:fraction=0.25", "feddyn", "fednova", "scaffold", "gossip"),
]


@pytest.mark.parametrize(("variant", "lossless"), [*product(EXCHANGES, LOSSLESS), *zip(OTHERS, cycle(LOSSLESS))])
def test_lossless_compression_is_none(lossless: str, variant: str, with_momentum: Callable[[str], Run]) -> None:
    compressed = f"{variant}{',' if ':' in variant else ':'}compression={lossless}"
    assert distance(with_momentum(variant).weights, with_momentum(compressed).weights) <= 2e-6


@pytest.mark.parametrize("collective", [name for name in COLLECTIVES if name != "native"])
def test_every_collective_is_the_native_one(collective: str, skewed: Skewed) -> None:
    one, other = skewed(f"all-reduce:collective={collective}", 5), skewed("all-reduce", 5)
    assert distance(other.weights, one.weights) <= 1e-6


def test_adasum_learns_and_keeps_all_workers_alike(tmp_path: Path) -> None:
    run = train(specify("all-reduce:combine=adasum", workers=4, epochs=5), toy(), tmp_path / "run")
    assert run.history[-1]["consensus"] <= 1e-6
    assert run.history[-1]["test_loss"] < 0.9 * run.history[0]["test_loss"]


def test_clients_with_a_model_of_their_own_train_the_shared_one_as_if_they_had_none(tmp_path: Path) -> None:
    """Ditto goes through the samples twice in a round, so it makes as many rounds in twice the epochs."""
    ditto, fedavg = (
        train(specify(name, 4, epochs=epochs, batch_size=10, **MOMENTUM), toy(Normed), tmp_path / name)
        for name, epochs in (("ditto", 6), ("fedavg", 3))
    )
    assert distance(fedavg.weights, ditto.weights) <= 1e-6
