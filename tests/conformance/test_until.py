"""Training until an accuracy is reached: every strategy stops at the first evaluation that has it."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import pytest
from pool import ProcessPool
from table import ALIKE_ROUNDS, ON_DATA, Interrupt, Run, distance, specify, task_of, train
from toys import Dawdling, Normed, toy

from manyhands import lab
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.trainer.options.specification import Specification

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

GetPool = Callable[[int], ProcessPool]
ON_PROCESSES = [
    *("all-reduce", "data-parallel", "streaming-diloco", "streaming-sgd"),
    *("parameter-server:servers=3", "fedper", "pipeline"),
]
"""synchronous ones that differ in who leads, in who holds the model, or in what is under way at an evaluation"""
ASYNCHRONOUS = ["ad-psgd", "decoupled-diloco", "fedbuff", "parameter-server:servers=2,consistency=ssp:1"]
"""without a server, with workers that loop, with clients, and with several servers"""
ALIKE = (*ALIKE_ROUNDS, "demo", "peer-gradients", "local-sgd", "post-local-sgd", "slow-momentum", "sparse-loco")
ALIKE += ("noloco", "push-sum", "scaffold", "fedasync", "tensor-parallel")
"""they reach an evaluation as fedavg, all-reduce, diloco, gossip, fedbuff or pipeline do"""
SIMULATED = [name for name in ON_DATA if name not in ALIKE]
SIMULATED += [f"parameter-server:{one}" for one in ("servers=3", "servers=2,consistency=ssp:1")]
SAMPLES = 72
"""three steps in an epoch"""


@dataclass(frozen=True)
class Stopped:
    """A simulated run that reaches its target before its last epoch or round."""

    specification: Specification
    run: Run
    rows: list[dict[str, object]]
    """that it must have: those of a run without the target"""


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Stopped]:
    """Each variant is run once for all the tests here, which do not change its folder."""

    @cache
    def run(variant: str) -> Stopped:
        folder, task = tmp_path_factory.mktemp("stopped"), task_of(variant, Normed, SAMPLES)
        specification = specify(variant, workers=3, epochs=3, optimizer=SGD())  # AdamW would enlarge rounding errors
        rows = train(specification, task, folder / "whole").history
        until = max(row["test_accuracy"] for row in rows[1:3])
        first = next(place for place, row in enumerate(rows) if place and row["test_accuracy"] >= until)
        specification = replace(specification, until=until)
        return Stopped(specification, train(specification, task, folder / "run"), rows[: first + 1])

    return run


@pytest.mark.parametrize("variant", SIMULATED)
def test_the_simulation_stops_there(variant: str, stopped: Callable[[str], Stopped]) -> None:
    run, rows = stopped(variant).run, stopped(variant).rows
    record = RunFolder(run.folder).read_run()
    assert run.history == rows
    assert (record["status"], record["reached"]) == ("finished", True)
    assert run.ledger["seconds"] == rows[-1]["seconds"]
    for node in run.ledger["nodes"]:
        spent = sum(value for kind, value in node["seconds"].items() if kind != "hidden_communication")
        assert spent == pytest.approx(run.ledger["seconds"], rel=1e-9)
    assert RunFolder(run.folder).read_json("evaluation.json")["accuracy"] == rows[-1]["test_accuracy"]


@pytest.mark.parametrize("variant", ON_PROCESSES)
def test_processes_stop_at_the_same_row(
    variant: str, pool: GetPool, stopped: Callable[[str], Stopped], tmp_path: Path
) -> None:
    specification, simulated, rows = stopped(variant).specification, stopped(variant).run, stopped(variant).rows
    real = pool(specification.nodes).train(specification, task_of(variant, Normed, SAMPLES), tmp_path / "real")
    for key in ("completed", "epoch", "test_accuracy", "bytes"):
        assert [row[key] for row in real.history] == [row[key] for row in rows]
    assert distance(simulated.weights, real.weights) <= 1e-6


@pytest.mark.parametrize("variant", ASYNCHRONOUS)
def test_asynchronous_processes_keep_the_model_that_reached_it(variant: str, pool: GetPool, tmp_path: Path) -> None:
    """Worker 1 is slow, so it is busy when the others are done. A replay has the same rows and weights."""
    specification = specify(variant, workers=3, epochs=30, batch_size=40, until=0.4)
    run = pool(specification.nodes).train(specification, toy(Dawdling), tmp_path / "run")
    *before, last = [row["test_accuracy"] for row in run.history[1:]]
    assert last >= 0.4 > max(before, default=0)
    assert lab.evaluate(run.folder, task=toy(Dawdling)).accuracy == last
    replayed = Run(lab.replay(run.folder, task=toy(Dawdling), out=tmp_path / "replayed"))
    assert [row["completed"] for row in replayed.history] == [row["completed"] for row in run.history]
    assert distance(run.weights, replayed.weights) <= 1e-6


@pytest.mark.parametrize("variant", ["all-reduce", "gossip", "fedavg", "parameter-server"])
def test_a_resumed_run_stops_there_too(variant: str, stopped: Callable[[str], Stopped], tmp_path: Path) -> None:
    """Also if it was interrupted between its last checkpoint and its end."""
    specification, run = stopped(variant).specification, stopped(variant).run
    with pytest.raises(KeyboardInterrupt):
        train(specification, toy(Normed, SAMPLES), tmp_path / "broken", observer=Interrupt(1))
    resumed = Run(lab.resume(tmp_path / "broken", task=toy(Normed, SAMPLES)))
    assert resumed.files() == run.files()
    RunFolder(resumed.folder).update_run(status="stopped")
    assert Run(lab.resume(resumed.folder, task=toy(Normed, SAMPLES))).files() == run.files()
    assert RunFolder(resumed.folder).read_run()["status"] == "finished"
