"""A run that was interrupted and resumed is the run without a stop, bit for bit; with asynchronous servers, nearly."""

from dataclasses import replace
from pathlib import Path

import pytest
from table import COVERING, Interrupt, Run, harsh, harsh_task, specify, task_of, train
from toys import Dropped, toy

from manyhands import lab
from manyhands.optim.schedule import Cosine
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.studies.conformance.runs import difference
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.tasks.partition import Iid
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]


def with_cosine(variant: str, epochs: int = 4) -> Specification:
    return harsh(variant, epochs, schedule=Cosine(), warm_up=1)


ASYNCHRONOUS = [variant for variant in COVERING if parse_strategy(variant).evaluates_while_training]


@pytest.mark.parametrize("variant", ["diloco", "scaffold"])
def test_resumed_again_and_again_is_uninterrupted(variant: str, tmp_path: Path) -> None:
    """Interrupted before the first epoch or round was saved, before the second, and before the last.

    ``test_variants`` resumes all others.
    """
    task, specification = harsh_task(variant), with_cosine(variant, epochs=3)
    trials = VariantRuns(specification, task, tmp_path)
    whole, resumed = Run(trials.reference.folder), Run(trials.resumed([1, 2, specification.total]).folder)
    assert not difference(whole, resumed)
    assert resumed.files() == whole.files()
    assert RunFolder(resumed.folder).read_run()["status"] == "finished"
    assert [row["completed"] for row in resumed.history] == list(range(specification.total + 1))


@pytest.mark.parametrize(("variant", "cpus"), [("gossip", 0.3), ("gossip", 1.0), ("fedavg", 0.3)])
def test_what_nodes_owe_for_hidden_communication_is_resumed_too(variant: str, cpus: float, tmp_path: Path) -> None:
    profile = Path(__file__).parents[1] / "advice" / "predict" / "recorded" / "lenet5-profile.json"
    task = task_of(variant, Dropped, 120)
    specification = replace(
        with_cosine(variant), cluster=Simulated(profile=str(profile), cpus=cpus, bandwidth="10Mbit/s")
    )
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt, match="broken"):
        train(specification, task, tmp_path / "broken", observer=Interrupt(3))
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()


@pytest.mark.parametrize("variant", ASYNCHRONOUS)
def test_work_under_way_at_asynchronous_workers_starts_anew(variant: str, tmp_path: Path) -> None:
    """Until the checkpoint, all is the same. From then on, the server uses as many updates as without the stop."""
    task, specification = task_of(variant, Dropped, 120), with_cosine(variant)
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "broken", observer=Interrupt(3))
    resumed = Run(lab.resume(tmp_path / "broken", task=task))
    assert resumed.history[:3] == whole.history[:3]
    assert [row["completed"] for row in resumed.history] == list(range(specification.total + 1))
    for server, other in zip(resumed.ledger["nodes"][4:], whole.ledger["nodes"][4:], strict=True):
        assert sum(server.get("staleness", {}).values()) == sum(other.get("staleness", {}).values())
    for node in resumed.ledger["nodes"]:
        assert sum(node["seconds"].values()) == pytest.approx(resumed.ledger["seconds"], rel=1e-9)


@pytest.mark.parametrize(
    "variant", ["fedasync:fraction=0.25", "fedbuff:fraction=0.25,buffer=2", "parameter-server:consistency=async"]
)
def test_with_one_asynchronous_worker_at_a_time_nothing_is_under_way(variant: str, tmp_path: Path) -> None:
    task, specification = task_of(variant, Dropped, 120), with_cosine(variant)
    if "fraction" not in variant:
        specification = replace(specification, workers=1, partition=Iid())
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "broken", observer=Interrupt(3))
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()


RESUMED = ["gossip", "ad-psgd", "scaffold:fraction=0.5", "fedper:fraction=0.5"]


@pytest.mark.parametrize("variant", RESUMED)
def test_resumed_from_an_evaluation_some_epochs_ago(variant: str, tmp_path: Path) -> None:
    """Interrupted when epochs 3 and 4 have not been saved yet: they are done again."""
    task = toy(Dropped, 120)
    specification = specify(variant, workers=4, epochs=6, evaluate_every=2, cluster=Simulated(jitter=0.3))
    assert specification.total >= 6
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "broken", observer=Interrupt(4))
    assert RunFolder(tmp_path / "broken").read_run()["status"] == "stopped"
    assert next(RunFolder(tmp_path / "broken").read_checkpoints())[0]["completed"] == 2
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()
