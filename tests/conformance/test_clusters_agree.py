"""The same strategy on both clusters: simulated nodes and real processes end with the same weights."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from itertools import cycle, islice, product
from pathlib import Path

import plain_ddp
import pytest
import torch
from pool import CLUSTER, ProcessPool
from table import (
    COVERING,
    LOOSE,
    Interrupt,
    Run,
    batches,
    cosine,
    distance,
    flat,
    initial_module,
    specify,
    task_of,
    train,
)
from toys import HALT, Halting, Normed, Spared, gated, toy

from manyhands import lab
from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import Cosine
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Strategy, parse_strategy
from manyhands.studies.conformance.runs import difference
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.utils.machine import shared_memory

pytestmark = pytest.mark.usefixtures("examined_once")

STEPS = 20
TRANSPORTS = ("shared-memory", "gloo") if shared_memory.free_bytes() else ("gloo",)
GetPool = Callable[[int], ProcessPool]
RunProcesses = Callable[[str, str], Run]


def shared(name: str) -> Specification:
    """Three workers with batches of eight train for two epochs or rounds."""
    specification = specify(
        name, workers=3, optimizer=SGD(momentum=0.9), schedule=Cosine(), batch_size=24 if name == "single" else 8
    )
    return replace(specification, evaluate_early=False) if ":" in name else specification


def steps_of(name: str) -> int:
    """All-reduce is also compared with a plain loop."""
    return STEPS if name == "all-reduce" else STEPS // 2


def shared_task(name: str) -> Task:
    return task_of(name, Normed, steps_of(name) * 24 // 2)


@pytest.fixture(scope="module")
def run_processes(tmp_path_factory: pytest.TempPathFactory, pool: GetPool) -> RunProcesses:
    """Each variant is run at most once with each transport for all the tests here."""

    @cache
    def run(name: str, transport: str) -> Run:
        folder, specification = tmp_path_factory.mktemp("processes") / "run", shared(name)
        asked = "gloo" if transport == "gloo" else "auto"
        trained = pool(specification.nodes).train(specification, shared_task(name), folder, asked)
        assert RunFolder(trained.folder).read_run().get("transport") == (None if name == "single" else transport)
        return trained

    return run


@pytest.fixture(scope="module")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Run]:
    return cache(lambda name: train(shared(name), shared_task(name), tmp_path_factory.mktemp("simulated")))


FAST = [("all-reduce", TRANSPORTS[0]), ("gossip", "gloo"), ("fedavg", TRANSPORTS[0])]
SENT_ALIKE = ("all-reduce:compression=sign", "gossip:topology=star", "zero:stage=1")
"""the beginnings of variants that use the cluster only in the ways of others"""
ON_BOTH = ("all-reduce", "gossip", "fedavg")
ASYNCHRONOUS = [variant for variant in COVERING if parse_strategy(variant).order_matters]
EXACT = [one for one in COVERING if one not in (*ASYNCHRONOUS, *LOOSE) and not one.startswith(SENT_ALIKE)]


def with_transports(variants: list[str]) -> list[tuple[str, str]]:
    """The variants take turns, so a strategy with several has both transports. So has each of `ON_BOTH`."""
    others = sorted(name for name in variants if name not in ON_BOTH)
    return [*product([name for name in variants if name in ON_BOTH], TRANSPORTS), *zip(others, cycle(TRANSPORTS))]


def assert_same_accounts(ours: Run, theirs: Run) -> None:
    """Bytes and messages of every node, and the history but for its clock."""
    for our, their in zip(ours.ledger["nodes"], theirs.ledger["nodes"], strict=True):
        counts = ("rank", "role", "bytes_sent", "bytes_received", "messages_sent", "to")
        assert {count: our[count] for count in counts} == {count: their[count] for count in counts}
        assert our.get("staleness") == their.get("staleness")
    pauses = not strategy_of(
        ours
    ).evaluates_while_training  # otherwise, how far workers are at an evaluation depends on the clock
    last = ours.history[-1]["completed"]
    for row, other in zip(ours.history, theirs.history, strict=True):
        exact = ["round", "completed", "test_accuracy"]
        if pauses or row["completed"] == last:
            exact += ["epoch", "samples", "bytes"]
        assert {key: row[key] for key in exact} == {key: other[key] for key in exact}
        assert row["test_loss"] == pytest.approx(other["test_loss"], rel=1e-6)
        assert row["consensus"] == pytest.approx(other["consensus"], rel=1e-5, abs=1e-6)
        if pauses:
            assert (row["train_loss"] or 0) == pytest.approx(other["train_loss"] or 0, rel=1e-6)
    assert_same_clients(ours, theirs)
    assert_same_evaluation(ours, theirs)
    if pauses:
        assert_same_workers(ours, theirs)


def strategy_of(run: Run) -> Strategy:
    return Specification.from_json(RunFolder(run.folder).read_run()["specification"]).strategy


def assert_same_workers(ours: Run, theirs: Run) -> None:
    """The training loss of each, row by row."""
    rows, others = (RunFolder(run.folder).read_rows("workers.jsonl") for run in (ours, theirs))
    assert len(rows) == len(others)
    for row, other in zip(rows, others, strict=True):
        assert len(row["train_loss"]) == 3
        for loss, their in zip(row["train_loss"], other["train_loss"], strict=True):
            assert (loss or 0) == pytest.approx(their or 0, rel=1e-5, abs=2e-5)


def assert_same_evaluation(ours: Run, theirs: Run) -> None:
    """Which classes the model takes for each other."""
    evaluation, other = (RunFolder(run.folder).read_json("evaluation.json") for run in (ours, theirs))
    assert evaluation.get("confused") == other.get("confused")


def assert_same_clients(ours: Run, theirs: Run) -> None:
    """What is told of each client. Who was late leaves off somewhere, so that its own weights are left to chance."""
    settled = ("loss", "accuracy")
    own = ("train_loss", "own_loss", "own_accuracy")
    strategy = strategy_of(ours)
    for row, other in zip(ours.clients, theirs.clients, strict=True):
        assert row["completed"] == other["completed"]
        if not strategy.order_matters:
            assert row["ranks"] == other["ranks"]
        for key in settled if strategy.order_matters else (*settled, *own):
            assert row[key] == [value if value is None else pytest.approx(value, abs=2e-5) for value in other[key]]


@pytest.mark.fast_cases(*(f"{name}-{transport}" for name, transport in FAST))
@pytest.mark.parametrize(("name", "transport"), with_transports(EXACT))
def test_processes_end_with_the_simulated_weights_and_bytes(
    name: str, transport: str, simulate: Callable[[str], Run], run_processes: RunProcesses
) -> None:
    simulated, real = simulate(name), run_processes(name, transport)
    assert simulated.history[-1]["samples"] >= steps_of(name) * 24 // (2 if "fraction" in name else 1)
    assert not difference(simulated, real, 1e-6)
    assert_same_accounts(simulated, real)


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("name", LOOSE)
def test_where_sums_are_rounded_processes_end_near_the_simulated_weights(
    name: str, transport: str, simulate: Callable[[str], Run], run_processes: RunProcesses
) -> None:
    """The last bit of a sum decides which way a number is rounded, and with it much of what is sent later."""
    simulated, real = simulate(name), run_processes(name, transport)
    assert distance(simulated.weights, real.weights) <= LOOSE[name]
    sent = [[node["bytes_sent"] for node in run.ledger["nodes"]] for run in (simulated, real)]
    assert sent[0] == sent[1]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "transport"), with_transports(ASYNCHRONOUS))
def test_replayed_in_simulation_an_asynchronous_run_ends_with_the_same_weights(
    name: str, transport: str, run_processes: RunProcesses, tmp_path: Path
) -> None:
    real = run_processes(name, transport)
    order = RunFolder(real.folder).read_rows("order.jsonl")
    assert [row["completed"] for row in order] == [0, 1, 2]
    assert sum(len(outcomes) for row in order for outcomes in row["nodes"].values()) >= 6
    replayed = Run(lab.replay(real.folder, task=shared_task(name), out=tmp_path / "replayed"))
    assert distance(real.weights, replayed.weights) <= 1e-6
    assert_same_accounts(replayed, real)
    assert RunFolder(replayed.folder).read_run()["replay_of"] == str(real.folder)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ad-psgd", "elastic-averaging", "fedbuff", "parameter-server:consistency=async"])
def test_one_asynchronous_worker_leaves_nothing_to_chance(name: str, pool: GetPool, tmp_path: Path) -> None:
    """That does not hold for decoupled-diloco, which trains on meanwhile."""
    specification = specify(name, workers=1, optimizer=SGD(momentum=0.9))
    simulated = train(specification, toy(Normed, 96), tmp_path / "simulated")
    real = pool(specification.nodes).train(specification, toy(Normed, 96), tmp_path / "real")
    assert not difference(simulated, real, 1e-6)
    assert_same_accounts(simulated, real)


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_all_reduce_is_distributed_data_parallel(
    transport: str, run_processes: RunProcesses, pool: GetPool, tmp_path: Path
) -> None:
    specification, task = shared("all-reduce"), toy(Normed)
    given = {
        "module": initial_module(specification, task),
        "inputs": task.train.inputs,
        "targets": task.train.targets,
        "indices": list(islice(batches(specification, task), STEPS)),
        "lrs": cosine(specification.lr, STEPS),
        "momentum": 0.9,
    }
    torch.save(given, tmp_path / "given.pt")
    world = specification.size
    pool(world).call(plain_ddp.loop, tmp_path)
    states = [torch.load(tmp_path / f"{rank}.pt") for rank in range(world)]
    plain = torch.stack([flat(state) for state in states]).mean(0)  # batch statistics are each process's own
    assert distance(plain, run_processes("all-reduce", transport).weights) <= 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("name", ["parameter-server", "local-sgd:period=3"])
def test_resumed_processes_end_with_the_weights_of_an_uninterrupted_run(
    name: str, pool: GetPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Interrupted in the middle of the second epoch, of ten batches, where they wait for it."""
    task, specification = toy(Halting), replace(shared(name), cluster=CLUSTER)
    whole = pool(specification.nodes).train(specification, task, tmp_path / "whole")
    monkeypatch.setenv(HALT, "1")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "run", observer=Interrupt(1))
    monkeypatch.delenv(HALT)
    assert len(RunFolder(tmp_path / "run").read_history()) == 2
    saved, _ = next(RunFolder(tmp_path / "run").read_checkpoints())
    assert saved["completed"] <= 1  # whether the checkpoint of the row that was seen is written yet
    resumed = Run(lab.resume(tmp_path / "run", task=task, unchanged=True))  # its model reads the variable
    assert (resumed.folder / "model.safetensors").read_bytes() == (whole.folder / "model.safetensors").read_bytes()
    assert [row["test_loss"] for row in resumed.history] == [row["test_loss"] for row in whole.history]
    assert resumed.history[-1]["bytes"] == whole.history[-1]["bytes"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fedasync", "parameter-server:consistency=async,compression=top-k:20"])
def test_resumed_asynchronous_processes_start_their_work_anew(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Interrupted when each worker has computed fourteen batches."""
    task, specification = toy(Halting), replace(shared(name), epochs=6, cluster=CLUSTER)
    monkeypatch.setenv(HALT, "1")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "run", observer=Interrupt(1))
    monkeypatch.delenv(HALT)
    before = RunFolder(tmp_path / "run").read_history()
    resumed = Run(lab.resume(tmp_path / "run", task=task, unchanged=True))  # its model reads the variable
    assert resumed.history[:1] == before[:1]
    assert [row["completed"] for row in resumed.history] == list(range(7))
    # What workers had computed since they last reported is lost, and not counted.
    assert resumed.history[-1]["samples"] >= 5 * 240
    assert resumed.history[-1]["test_loss"] < before[0]["test_loss"]
    server = resumed.ledger["nodes"][-1]
    if "staleness" in server:
        assert sum(server["staleness"].values()) == 6 * (3 if specification.strategy.unit == "round" else 30)


@pytest.mark.slow
def test_parameters_without_a_part_in_the_loss_are_left_alone(pool: GetPool, tmp_path: Path) -> None:
    specification = specify("all-reduce", workers=2, optimizer=SGD(momentum=0.9))
    simulated = train(specification, toy(Spared), tmp_path / "simulated")
    real = pool(2).train(specification, toy(Spared), tmp_path / "real")
    assert not difference(simulated, real, 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all-reduce", "data-parallel"])
def test_models_with_two_inputs(name: str, pool: GetPool, tmp_path: Path) -> None:
    """In data-parallel, the root sends both."""
    specification = specify(name, workers=2)
    simulated = train(specification, gated(), tmp_path / "simulated")
    real = pool(2).train(specification, gated(), tmp_path / "real")
    assert not difference(simulated, real, 1e-6)
    sent = [[node["bytes_sent"] for node in run.ledger["nodes"]] for run in (simulated, real)]
    assert sent[0] == sent[1]
