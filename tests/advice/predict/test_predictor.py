"""Predictions: short dry runs stand for whole ones, intervals come from the profile, and reasons are given."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from manyhands import lab
from manyhands.advice.predict.configurations import Configuration, grid
from manyhands.advice.predict.predictor import Prediction, Predictor, check_profile, mismatches, predict
from manyhands.clusters.simulated.dry_run import DryRun
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.nodes.node import Node
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.plugins.zoo.models import build
from manyhands.strategies import STRATEGIES, Single, Strategy, parse_strategy
from manyhands.strategies.base import register
from manyhands.tasks.partition import Dirichlet
from manyhands.tasks.task import Task
from manyhands.trainer import preparation
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import parse_network
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

NOMINAL = DeviceProfile.load("nominal")
NETWORK = parse_network("100Mbit/s,200us")


def make_task(samples: int) -> Task:
    inputs = torch.zeros(1, 1, 1, 1).expand(samples, 1, 28, 28)
    targets = torch.arange(samples) % 10
    return Task(model=partial(build, "logistic", (1, 28, 28), 10), train=(inputs, targets), test=(inputs, targets))


def cartpole(steps: int) -> Task:
    """Each of two workers with batch 8 takes so many steps in an epoch."""
    return acting_task(CartPole(), steps=4 * steps)


def configuration(strategy: str, workers: int, cluster: Simulated | None = None, **options: object) -> Configuration:
    return Configuration(
        strategy=parse_strategy(strategy),
        workers=workers,
        network=NETWORK,
        batch_size=8,
        cluster=cluster or Simulated(),
        base=Specification(**({"epochs": 1} | options)),  # type: ignore[arg-type]
    )


def both(wanted: Configuration, task: Task) -> tuple[Prediction, DryRun]:
    return Predictor(task, NOMINAL).predict(wanted), lab.dry_run(wanted.specification, task=task)


PERIODIC = [
    *("all-reduce", "all-reduce:collective=tree", "all-reduce:compression=powersgd:1", "parameter-server"),
    *("parameter-server:servers=3", "data-parallel", "peer-gradients", "gossip", "gossip:topology=star"),
    *("gossip:topology=one-peer-exponential", "push-sum", "local-sgd", "local-sgd:period=7", "slow-momentum:period=4"),
    *(
        "diloco",
        "streaming-diloco:period=6,fragments=2",
        "noloco:period=3",
        "post-local-sgd:period=3",
        "post-local-sgd:switch=0.3,period=2",
    ),
]


@pytest.mark.parametrize("strategy", PERIODIC)
@pytest.mark.parametrize(("workers", "steps"), [(4, 61), (5, 48)])
def test_a_few_steps_stand_for_an_epoch_exactly(strategy: str, workers: int, steps: int) -> None:
    task = make_task(8 * workers * steps - 3)
    prediction, whole = both(configuration(strategy, workers), task)
    assert prediction.exact
    assert prediction.steps_per_epoch == steps
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds, rel=1e-9)
    assert prediction.step_seconds.value == pytest.approx(whole.seconds / steps, rel=1e-9)
    ledgers = [whole.ledgers[rank] for rank in range(workers)]
    talk = sum(ledger.exposed + ledger.waiting for ledger in ledgers)
    times = sum(ledger.compute + ledger.compression for ledger in ledgers) + talk
    assert prediction.communication.value == pytest.approx(talk / times, rel=1e-9)
    sent = sum(ledger.bytes_sent for ledger in ledgers)
    assert prediction.bytes_per_step == pytest.approx(sent / workers / steps, rel=1e-12)


def test_workers_that_act_in_environments_do_so_in_some_steps() -> None:
    prediction, whole = both(configuration("all-reduce", 2), cartpole(100))
    assert prediction.exact
    assert whole.ledgers[0].acting > 0
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds * 400 / whole.environment_steps, rel=1e-9)


@pytest.mark.parametrize(("epochs", "warnings"), [(1, 1), (2, 0)])
def test_a_training_that_is_shorter_than_a_period_has_a_warning(epochs: int, warnings: int) -> None:
    chosen = [configuration(name, 2, epochs=epochs) for name in ("streaming-diloco:period=10", "diloco", "gossip")]
    found = predict(chosen, Predictor(make_task(8 * 2 * 5), NOMINAL)).warnings
    assert ["ends after 5 steps" in one for one in found] == [True] * warnings


def test_short_dry_runs_are_short(monkeypatch: pytest.MonkeyPatch) -> None:
    from manyhands.advice.predict import predictor as module

    steps: list[int] = []
    dry_run = module.dry_run

    def counting(outline, *arguments):  # type: ignore[no-untyped-def]
        steps.append(outline.plan.steps_per_epoch)
        return dry_run(outline, *arguments)

    monkeypatch.setattr(module, "dry_run", counting)
    both(configuration("local-sgd:period=10", 4), make_task(32 * 1003))
    assert steps == [3, 13, 23, 3, 4, 5]  # 1003 ≡ 3 (mod 10); then one worker, whose 4012 steps are all alike


@pytest.mark.parametrize(
    ("strategy", "cluster"),
    [
        ("all-reduce", Simulated(slow=("1:3",))),
        ("gossip", Simulated(slow=("2:2",))),
        ("gossip", Simulated(racks=2, uplink="10Mbit/s")),
        ("parameter-server", Simulated(slow=("0:4",))),
        ("local-sgd:period=5", Simulated(slow=("0:1.5", "3:2"))),
    ],
)
def test_with_slow_workers_and_uplinks_too(strategy: str, cluster: Simulated) -> None:
    prediction, whole = both(configuration(strategy, 4, cluster), make_task(32 * 50))
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds, rel=1e-9)


@pytest.mark.parametrize(
    ("strategy", "cluster", "tolerance"),
    [
        ("parameter-server:consistency=async", Simulated(), 0.03),
        ("parameter-server:consistency=ssp:2", Simulated(), 0.03),
        ("ad-psgd", Simulated(), 0.03),
        ("elastic-averaging", Simulated(), 0.03),
        ("all-reduce", Simulated(jitter=0.2), 0.03),
    ],
)
def test_where_steps_do_not_repeat_the_prediction_is_near(
    strategy: str, cluster: Simulated, tolerance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("manyhands.advice.predict.predictor.MOST_STEPS", 3000)  # fewer than an epoch has
    task = make_task(8 * 10 * 320)
    prediction, whole = both(configuration(strategy, 10, cluster), task)
    assert not prediction.exact
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds, rel=tolerance)


@pytest.mark.parametrize("strategy", ["fedavg", "fedavg:fraction=0.4,local_epochs=2", "parameter-server"])
def test_short_epochs_and_rounds_get_a_whole_dry_run(strategy: str) -> None:
    task = make_task(5 * 8 * 4)
    prediction, whole = both(configuration(strategy, 5), task)
    epochs = whole.samples / 160
    assert prediction.exact
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds / epochs, rel=1e-12)


def test_the_mean_of_several_epochs() -> None:
    task = make_task(4 * 8 * 30)
    prediction, whole = both(configuration("post-local-sgd:switch=0.5", 4, epochs=2), task)
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds / 2, rel=1e-9)


def test_speedup_and_efficiency_are_against_one_worker_that_is_not_slow() -> None:
    task = make_task(4 * 8 * 30)
    prediction = Predictor(task, NOMINAL).predict(configuration("all-reduce", 4, Simulated(slow=("0:3",))))
    single = lab.dry_run(configuration("single", 1).specification, task=task).seconds
    assert prediction.speedup.value == pytest.approx(single / prediction.epoch_seconds.value, rel=1e-9)
    assert prediction.efficiency.value == pytest.approx(prediction.speedup.value / 4, rel=1e-12)


@pytest.mark.parametrize("preempt", [0.5, 1.0])
def test_speedup_of_workers_that_act_counts_the_steps_that_they_take(preempt: float) -> None:
    task, cluster = acting_task(CartPole(), steps=4 * 128 * 6), Simulated(slow=("0:3",))
    specification = configuration(f"dd-ppo:preempt={preempt}", 4, cluster)
    prediction = Predictor(task, NOMINAL).predict(specification)
    one, four = (lab.dry_run(each.specification, task=task) for each in (configuration("single", 1), specification))
    assert (four.environment_steps < one.environment_steps) == (preempt < 1)
    rates = [each.environment_steps / each.seconds for each in (one, four)]
    assert prediction.speedup.value == pytest.approx(rates[1] / rates[0], rel=1e-9)


def test_one_worker_is_its_own_measure() -> None:
    prediction = Predictor(make_task(800), NOMINAL).predict(configuration("single", 1))
    assert prediction.speedup.value == prediction.efficiency.value == pytest.approx(1, abs=1e-12)
    assert prediction.communication.value == prediction.bytes_per_step == 0


# ---- intervals


def test_a_profile_without_spread_gives_no_interval() -> None:
    prediction = Predictor(make_task(800), NOMINAL).predict(configuration("all-reduce", 4))
    assert prediction.epoch_seconds.half is None
    assert prediction.to_json()["epoch_seconds"] == {"value": prediction.epoch_seconds.value, "low": None, "high": None}


def test_the_interval_is_that_of_the_spreads() -> None:
    task, wanted = make_task(4 * 8 * 30), configuration("parameter-server", 4)
    spread = replace(NOMINAL, compute_spread=0.1, link_spread=0.04)
    prediction = Predictor(task, spread).predict(wanted)
    value, *corners = [
        Predictor(task, profile).predict(wanted).epoch_seconds.value
        for profile in (NOMINAL, NOMINAL.scaled(compute=1.1), NOMINAL.scaled(link=1.04))
    ]
    assert prediction.epoch_seconds.value == value
    half = sum((corner - value) ** 2 for corner in corners) ** 0.5
    assert prediction.epoch_seconds.half == pytest.approx(half, rel=1e-9)
    assert half > 0
    assert prediction.epoch_seconds.to_json()["low"] == pytest.approx(value - half)


def test_speedup_is_surer_than_time_where_computing_is_all() -> None:
    spread = replace(NOMINAL, compute_spread=0.1)
    prediction = Predictor(make_task(800), spread).predict(configuration("single", 1))
    assert prediction.epoch_seconds.half == pytest.approx(0.1 * prediction.epoch_seconds.value, rel=1e-3)
    assert prediction.speedup.half == pytest.approx(0, abs=1e-9)


# ---- the grid, and what cannot be predicted


def test_a_grid_has_every_combination_once_and_single_alone() -> None:
    made = grid(
        Specification(),
        Simulated(slow=("1:2",)),
        strategies=[Single(), parse_strategy("gossip")],
        workers=[2, 4, 4],
        networks=[NETWORK, parse_network("1G")],
        batch_sizes=[8, 16],
    )
    assert len(made) == 2 * 2 * (1 + 2)
    assert all(one.specification.workers == 1 and not one.cluster.slow for one in made if one.strategy.name == "single")
    assert {(one.workers, one.batch_size) for one in made if one.strategy.name == "gossip"} == {
        *((2, 8), (4, 8), (2, 16), (4, 16))
    }
    assert made[-1].specification.cluster == Simulated(slow=("1:2",), bandwidth="1Gbit/s", latency="50us")


class Curious(Strategy):
    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            if (await node.gradient(batch)).norm() > 1:
                node.step(await node.gradient(batch))


@pytest.fixture
def curious(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr("manyhands.strategies.base.STRATEGIES", dict(STRATEGIES))
    monkeypatch.setattr(Curious, "name", "curious", raising=False)
    register("curious")(Curious)
    return "curious"


def test_a_strategy_that_looks_at_values_is_named_with_the_reason(curious: str) -> None:
    with pytest.raises(RunError, match="curious cannot be predicted without training: __bool__ needs the values"):
        predict([configuration(curious, 2)], Predictor(make_task(80), NOMINAL))


def test_unpredictable_strategies_are_listed_with_their_reasons(curious: str) -> None:
    wanted = [
        configuration(curious, 2),
        configuration("all-reduce:combine=adasum", 3),
        configuration("gossip", 1000),
        configuration("gossip", 2),
    ]
    seen: list[Configuration] = []
    predictions = predict(wanted, Predictor(make_task(80), NOMINAL), show=seen.append)
    assert seen == wanted
    assert [one.configuration for one in predictions.predicted] == wanted[3:]
    assert [one for one, _ in predictions.refused] == wanted[:3]
    reasons = [why for _, why in predictions.refused]
    assert "__bool__" in reasons[0]
    assert "power of two" in reasons[1]
    assert "1000 is more than the 80" in reasons[2]
    content = predictions.to_json()
    assert [row["strategy"] for row in content["predictions"]] == ["gossip"]
    assert [row["why"] for row in content["not_predicted"]] == reasons


def test_a_skewed_partition_is_predicted_with_its_sizes() -> None:
    task = make_task(200)
    prediction, whole = both(configuration("fedavg", 4, partition=Dirichlet(0.3)), task)
    assert prediction.epoch_seconds.value == pytest.approx(whole.seconds, rel=1e-12)
    assert whole.seconds != lab.dry_run(configuration("fedavg", 4).specification, task=task).seconds


# ---- profiles of another task or machine


def test_a_profile_that_says_nothing_fits_everywhere() -> None:
    assert mismatches(NOMINAL, "mnist/cnn", {"cpu": "A"}) == []
    assert check_profile(NOMINAL, "mnist/cnn", strict=True) == []


def test_what_differs_is_named() -> None:
    there = replace(NOMINAL, name="laptop", task="mnist/cnn", hardware={"cpu": "A", "cores": 4, "memory_gib": 1})
    assert mismatches(there, "mnist/cnn", {"cpu": "A", "cores": 4, "memory_gib": 9}) == []
    differences = mismatches(there, "mnist/lenet5", {"cpu": "B", "cores": 4})
    assert differences == ["it was measured on the task mnist/cnn, not mnist/lenet5", "its cpu is A, here it is B"]
    assert len(check_profile(there, "mnist/lenet5", strict=False)) >= 2
    with pytest.raises(UserError, match=r"laptop may not fit: it was measured on the task mnist/cnn.* --strict"):
        check_profile(there, "mnist/lenet5", strict=True)


def test_the_model_is_profiled_once_for_each_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, profile_task = [], preparation.profile_task

    def noting(task, factory, *, batch_size, predicts):
        sizes.append(batch_size)
        return profile_task(task, factory, batch_size=batch_size, predicts=predicts)

    wanted = [configuration(strategy, workers) for strategy in ("all-reduce", "gossip") for workers in (2, 4)]
    wanted.append(replace(wanted[0], batch_size=16))
    task = make_task(256)
    alone = [Predictor(task, NOMINAL).predict(one) for one in wanted]
    monkeypatch.setattr(preparation, "profile_task", noting)
    assert predict(wanted, Predictor(task, NOMINAL)).predicted == alone
    assert sizes == [8, 16]
