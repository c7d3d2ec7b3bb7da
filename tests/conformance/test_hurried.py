"""Rounds without some of the clients: dry runs and resumed and repeated runs are exact on both clusters."""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from pool import ProcessPool
from table import Interrupt, Run, distance, specify, train
from toys import AllDawdling, Dawdling, Dropped, Normed, toy

from manyhands import lab
from manyhands.nodes.faults import FAULTS
from manyhands.nodes.layout import Layout
from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import Cosine
from manyhands.runs.folder import RunFolder
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.heterogeneity import LogNormal
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.runtime import Runtime

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

HARSH = Simulated(
    jitter=0.3, slow=("0:3",), threads=2, bandwidth="10Mbit/s", speeds=LogNormal(0.7), links=LogNormal(0.5)
)
DEADLINES = [
    "fedavg:deadline={}",
    "fedavg:deadline={},fraction=0.5,over_selection=0.5,compression=top-k:0.3",
    "fedper:deadline={}",
    "scaffold:deadline={}",
]
VARIANTS = [*DEADLINES, "fedavg:fraction=0.5,over_selection=0.5", "fedprox:fraction=0.5,cohort=diurnal:{},0.4"]
ROUNDS = 4


@cache
def specification(variant: str, **options: Any) -> Specification:
    """A deadline is six tenths of what a round takes without one, and a day is ten times as long."""
    common: dict[str, Any] = {
        "workers": 6,
        "rounds": ROUNDS,
        "batch_size": 6,  # leaves nobody a batch of one sample, of which batch norm can make nothing
        "cluster": HARSH,
        "optimizer": SGD(momentum=0.9),
        "schedule": Cosine(),
        "partition": PARTITIONS.parse("dirichlet:0.7"),
        **options,
    }
    patient = specify(variant.partition(":")[0], **common)
    usual = 0.6 * lab.dry_run(patient, task=toy(Dropped)).seconds / common["rounds"]
    return specify(variant.format(f"{10 * usual}" if "diurnal" in variant else f"{round(usual * 1e9)}ns"), **common)


@pytest.fixture(scope="module")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    """Each variant is run once for all the tests here."""
    return cache(lambda variant: train(specification(variant), toy(Dropped), tmp_path_factory.mktemp("whole")))


@pytest.mark.parametrize("variant", DEADLINES)
def test_some_are_late_and_some_are_not(variant: str, simulate: Callable[[str], Run]) -> None:
    """Else the other tests would show nothing."""
    figures = simulate(variant).history[-1]["figures"]
    assert figures["late"] > 0
    assert figures["replies"] > figures.get("skipped", 0)


def gap(run: Run, name: str) -> float:
    """How far the server's vector is from the mean of the clients' own, relative to its length."""
    checkpoint, workers = Checkpoint.load(RunFolder(run.folder)), len(run.ledger["nodes"]) - 1
    vectors = [checkpoint.tensors_of(rank).get(f"state/{name}", torch.zeros(1)).double() for rank in range(workers + 1)]
    *clients, server = vectors  # those that never took part have nothing
    return float((server - sum(clients) / workers).norm() / server.norm())


LOSSES = ["deadline={}", "fraction=0.5,over_selection=0.5", "fraction=0.5,cohort=diurnal:{},0.4", "secure=true"]
"""options with which some finished replies do not count"""


@pytest.mark.parametrize("options", LOSSES)
@pytest.mark.parametrize(("method", "name"), [("scaffold", "variate"), ("feddyn:alpha=0.1", "memory")])
def test_clients_and_server_remember_the_same(method: str, name: str, options: str, tmp_path: Path) -> None:
    """c = Σ c_i / N in SCAFFOLD, and h = Σ g_i / N in FedDyn: replies that do not count leave no trace."""
    faults = (FAULTS.parse("drop-out:0.1"),)
    given = specification(
        f"{method}{',' if ':' in method else ':'}{options}", faults=faults, rounds=12, evaluate_every=12, batch_size=12
    )
    run = train(given, toy(), tmp_path / "run")
    figures = run.history[-1]["figures"]
    assert figures.get("skipped", 0) + figures["late"] + figures["dropped"] > 0
    assert figures["replies"] > 0
    assert gap(run, name) < 1e-5


@pytest.mark.parametrize("variant", ["fedper", "moon", "fedavg:compression=top-k:0.3", "scaffold", "feddyn"])
def test_a_client_whose_replies_never_count_remembers_nothing(variant: str, tmp_path: Path) -> None:
    """Client 0 takes a single step in a round. The others have replied by then, but it finishes the step."""
    options = f"{',' if ':' in variant else ':'}fraction=0.67,over_selection=0.5"
    given = specify(variant + options, workers=3, rounds=3, batch_size=80, cluster=Simulated(slow=("0:3",)))
    run = train(given, toy(), tmp_path / "run")
    assert run.history[-1]["figures"]["late"] == 3
    assert run.history[-1]["samples"] == 3 * 240
    checkpoint = Checkpoint.load(RunFolder(run.folder))
    assert [bool(checkpoint.tensors_of(rank)) for rank in range(3)] == [False, True, True]


@pytest.mark.parametrize("name", ["ditto", "fedrep"])
def test_a_client_that_is_stopped_before_its_second_pass_keeps_its_own_model(name: str, tmp_path: Path) -> None:
    options = {"workers": 3, "rounds": 3, "batch_size": 80, "cluster": Simulated(slow=("0:3",))}
    given = specify(f"{name}:fraction=0.67,over_selection=0.5", **options)
    run = train(given, toy(), tmp_path / "run")
    assert run.history[-1]["samples"] == 3 * (80 + 2 * 160)
    learner = Runtime(lab.prepare(given, toy())).make_learner()
    own, kept = given.strategy.personal(Layout.of(learner.module)), Checkpoint.load(RunFolder(run.folder))
    at_start = [kept.tensors_of(rank)["state/personal"].equal(learner.initial_weights[own]) for rank in range(3)]
    assert at_start == [True, False, False]


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_dry_run_takes_what_the_run_takes(variant: str, simulate: Callable[[str], Run]) -> None:
    result, run = lab.dry_run(specification(variant), task=toy(Dropped)), simulate(variant)
    assert [tuple(row) for row in result.rows] == [
        (row["completed"], row["seconds"], row["bytes"]) for row in run.history
    ]
    assert result.samples == run.history[-1]["samples"]
    for node in run.ledger["nodes"]:
        assert json.loads(json.dumps(result.ledgers[node["rank"]].to_json())).items() <= node.items()


@pytest.mark.parametrize("variant", VARIANTS)
def test_resumed_is_uninterrupted(variant: str, simulate: Callable[[str], Run], tmp_path: Path) -> None:
    """Figures too, what the devices have drawn, and the ledger, in which every node's time adds up."""
    given, task = specification(variant), toy(Dropped)
    whole = simulate(variant)
    for node in whole.ledger["nodes"]:
        parts = [seconds for part, seconds in node["seconds"].items() if part != "hidden_communication"]
        assert sum(parts) == pytest.approx(whole.ledger["seconds"], rel=1e-12)
    with pytest.raises(KeyboardInterrupt):
        train(given, task, tmp_path / "broken", observer=Interrupt(2))
    resumed = Run(lab.resume(tmp_path / "broken", task=task))
    assert resumed.files() == whole.files()


@pytest.mark.parametrize("variant", DEADLINES[1:])
def test_threads_and_executor_change_no_time(variant: str, tmp_path: Path) -> None:
    """How clients are computed changes weights by rounding at most, and nothing else."""
    given, task = specification(variant), toy()
    first = train(given, task, tmp_path / "first")
    other = replace(given, cluster=replace(HARSH, threads=1, executor="processes"))
    second = train(other, task, tmp_path / "second")
    assert first.files()["ledger.json"] == second.files()["ledger.json"]
    assert [row["samples"] for row in first.history] == [row["samples"] for row in second.history]
    if "top-k" not in variant:  # which a last bit can make choose others
        assert distance(first.weights, second.weights) < 1e-4


# ---- processes


GetPool = Callable[[int], ProcessPool]


def repeated(real: Run, folder: Path) -> Run:
    """A run of processes again, in simulation: the same weights, samples, bytes and figures."""
    again = Run(lab.replay(real.folder, task=toy(Dawdling), out=folder))
    assert distance(real.weights, again.weights) <= 1e-6
    for row, other in zip(real.history, again.history, strict=True):
        for key in ("completed", "samples", "bytes", "figures"):
            assert row.get(key) == other.get(key)
        assert row["test_loss"] == pytest.approx(other["test_loss"], rel=1e-6)
    for one, two in zip(real.ledger["nodes"], again.ledger["nodes"], strict=True):
        for count in ("bytes_sent", "bytes_received", "messages_sent"):
            assert one[count] == two[count]
    return again


@pytest.mark.parametrize("strategy", ["fedavg:deadline=1s", "fedper:fraction=0.67,over_selection=0.5"])
def test_a_slow_process_misses_the_deadline(strategy: str, pool: GetPool, tmp_path: Path) -> None:
    """Its forty batches would take eight seconds. On a busy machine, the others can be late too."""
    given = specify(strategy, workers=3, rounds=2, batch_size=2)
    real = pool(given.nodes).train(given, toy(Dawdling), tmp_path / "real")
    figures, samples = real.history[-1]["figures"], real.history[-1]["samples"]
    assert figures.get("replies", 0) + figures["late"] == 6
    assert figures["late"] >= 2
    assert 80 * figures.get("replies", 0) <= samples < 2 * 240
    repeated(real, tmp_path / "again")


def test_processes_of_which_none_is_in_time_skip_the_round(pool: GetPool, tmp_path: Path) -> None:
    """The clients must be slow: a reply that arrives before the server first checks counts as in time."""
    given = specify("fedavg:deadline=1ns", workers=3, rounds=2)
    real = pool(given.nodes).train(given, toy(AllDawdling), tmp_path / "real")
    assert real.history[-1]["figures"]["late"] == 6
    assert real.history[-1]["figures"]["skipped"] == 2
    assert len({row["test_loss"] for row in real.history}) == 1
    repeated(real, tmp_path / "again")


@pytest.mark.parametrize(("method", "name"), [("scaffold", "variate"), ("feddyn", "memory")])
def test_processes_remember_the_same(method: str, name: str, pool: GetPool, tmp_path: Path) -> None:
    """The third reply of each round does not count, whether its client has finished or not."""
    given = specify(f"{method}:fraction=0.67,over_selection=0.5", workers=3, rounds=6)
    real = pool(given.nodes).train(given, toy(), tmp_path / "real")
    assert real.history[-1]["figures"]["late"] == 6
    assert gap(real, name) < 1e-5


def test_with_time_enough_processes_and_simulation_agree(pool: GetPool, tmp_path: Path) -> None:
    given = specify("fedavg:deadline=100s,fraction=0.67", workers=3, rounds=3)
    real = pool(given.nodes).train(given, toy(Normed), tmp_path / "real")
    simulated = train(given, toy(Normed), tmp_path / "simulated")
    assert distance(simulated.weights, real.weights) <= 1e-6
    assert simulated.history[-1]["figures"] == real.history[-1]["figures"]


def available(folder: Path, begin: float) -> str:
    (folder / "trace.json").write_text(json.dumps({"0": [[begin, 1e9]], "1": [], "2": [[begin, 1e9]]}))
    return f"fedavg:fraction=0.34,cohort=available:{folder / 'trace.json'}"


def test_processes_wait_for_clients_that_are_to_come(pool: GetPool, tmp_path: Path) -> None:
    given = specify(available(tmp_path, 0.4), workers=3, rounds=3)
    real = pool(given.nodes).train(given, toy(Dawdling), tmp_path / "real")
    assert real.history[1]["seconds"] >= 0.4
    assert [node["messages_sent"] for node in real.ledger["nodes"]][1] == 0
    repeated(real, tmp_path / "again")
