"""Details of single strategies. The tests in conformance apply to all of them."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg, Gossip, LocalSGD, ParameterServer, Single, Strategy, parse_strategy
from manyhands.strategies.parameter_server import Async
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow


def line() -> nn.Module:
    return nn.Linear(3, 2)


def train(
    strategy: Strategy, folder: Path, workers: int = 4, **options: Any
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """History and ledger of a run on 64 samples."""
    inputs = torch.randn(64, 3, generator=torch.Generator().manual_seed(0))
    samples = (inputs, inputs[:, 0].gt(0).long())
    specification = Specification(strategy=strategy, workers=workers, **({"batch_size": 8} | options))
    lab.train(specification, task=Task(model=line, train=samples, test=samples), out=folder)
    history = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
    return history, json.loads((folder / "ledger.json").read_text())


def test_single_has_one_worker() -> None:
    assert Specification(strategy=Single()).workers == 1
    with pytest.raises(UserError, match="single trains on one worker: use --workers 1, not 3"):
        Specification(strategy=Single(), workers=3)


def messages(ledger: dict[str, Any]) -> list[int]:
    return [node["messages_sent"] for node in ledger["nodes"]]


@pytest.mark.parametrize(("period", "averagings"), [(1, 12), (4, 3), (5, 3), (100, 1), ("epoch", 2)])
def test_local_sgd_averages_every_period_and_at_the_end_of_the_training(
    period: Any, averagings: int, tmp_path: Path
) -> None:
    """Two epochs of six steps: a period of five means averages after steps 5, 10 and 12."""
    history, ledger = train(LocalSGD(period=period), tmp_path / "run", batch_size=3, epochs=2)
    assert messages(ledger) == [averagings * 2 * 3] * 4
    apart = [row["consensus"] > 1e-6 for row in history]
    assert apart == [False, period in (4, 5, 100), False]


@pytest.mark.parametrize("name", ["local-sgd", "post-local-sgd", "slow-momentum", "diloco"])
def test_evaluations_within_a_period_change_nothing(name: str, tmp_path: Path) -> None:
    """Two epochs of six steps: a period of five is under way when the first ends."""
    often, once = (
        train(parse_strategy(f"{name}:period=5"), tmp_path / str(every), batch_size=3, epochs=2, evaluate_every=every)
        for every in (1, 2)
    )
    assert len(often[0]) == 3
    assert often[0][-1] == once[0][-1] | {"train_loss": often[0][-1]["train_loss"]}


def test_post_local_sgd_keeps_the_errors_of_gradients_and_weights_apart(tmp_path: Path) -> None:
    """The errors of gradients are not changes of weights; with batch statistics, there are not even as many."""
    task = {"task": "mnist-mini/logistic", "epochs": 4, "samples": 1000}
    losses = []
    for number, compression in enumerate(("none", "top-k:0.05")):
        strategy = parse_strategy(f"post-local-sgd:period=8,compression={compression}")
        folder = lab.train(Specification(strategy=strategy, workers=8, **task), out=tmp_path / str(number))
        losses.append(RunFolder(folder).read_history()[-1]["test_loss"])
    assert losses[1] == pytest.approx(losses[0], rel=0.2)


def test_post_local_sgd_compresses_models_with_batch_norm(tmp_path: Path) -> None:
    """Their weights are longer than their gradients, because they include batch statistics."""
    samples = (torch.randn(64, 3, generator=torch.Generator().manual_seed(0)), torch.arange(64) % 2)
    task = Task(model=lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)), train=samples, test=samples)
    strategy = parse_strategy("post-local-sgd:period=2,compression=top-k:0.5")
    folder = lab.train(Specification(strategy=strategy, workers=4, batch_size=8), task=task, out=tmp_path / "run")
    assert RunFolder(folder).read_run()["status"] == "finished"


def test_gossip_sends_to_the_neighbours_after_each_step(tmp_path: Path) -> None:
    history, ledger = train(Gossip(), tmp_path / "run", epochs=3)
    assert messages(ledger) == [3 * 2 * 2] * 4
    assert history[0]["consensus"] == 0
    assert all(row["consensus"] > 0 for row in history[1:])


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"fraction": 0}, r"--strategy.fraction of fedavg must be above 0 and at most 1, not 0"),
        ({"fraction": 1.5}, r"--strategy.fraction of fedavg must be above 0 and at most 1, not 1.5"),
        ({"fraction": float("nan")}, "--strategy.fraction of fedavg must be above 0 and at most 1"),
        ({"local_epochs": 0}, "--strategy.local-epochs of fedavg must be from 1 to 100,000, not 0"),
    ],
)
def test_fedavg_refuses_invalid_options(options: dict[str, Any], complaint: str) -> None:
    with pytest.raises(UserError, match=complaint):
        FedAvg(**options)


def test_fedavg_chooses_a_new_cohort_each_round(tmp_path: Path) -> None:
    history, ledger = train(FedAvg(fraction=0.5), tmp_path / "run", rounds=12)
    *workers, server = messages(ledger)
    assert server == sum(workers) == 2 * 12
    assert all(0 < sent < 12 for sent in workers)
    assert [row["round"] for row in history] == list(range(13))
    assert history[-1]["epoch"] == 6


def test_fedavg_chooses_at_least_one_client(tmp_path: Path) -> None:
    _, ledger = train(FedAvg(fraction=0.01), tmp_path / "run", rounds=3)
    assert messages(ledger)[-1] == 3


def test_fedavg_trains_several_local_epochs_per_round(tmp_path: Path) -> None:
    """With one worker, a round of two local epochs equals two rounds."""
    one, _ = train(FedAvg(local_epochs=2), tmp_path / "one", workers=1, rounds=1)
    two, _ = train(FedAvg(local_epochs=1), tmp_path / "two", workers=1, rounds=2)
    assert one[-1]["test_loss"] == pytest.approx(two[-1]["test_loss"], rel=1e-6)
    assert one[-1]["bytes"] * 2 == two[-1]["bytes"]


def test_an_asynchronous_server_gets_most_gradients_from_fast_workers(tmp_path: Path) -> None:
    """An epoch has the usual number of gradients, whichever workers compute them."""
    cluster = Simulated(slow=("0:4",))
    _, ledger = train(ParameterServer(consistency=Async()), tmp_path / "run", epochs=10, cluster=cluster)
    *workers, server = messages(ledger)
    assert sum(workers) == server == 4 * 2 * 10
    assert workers[0] < min(workers[1:])
    _, ledger = train(ParameterServer(), tmp_path / "sync", epochs=10, cluster=cluster)
    assert messages(ledger) == [20, 20, 20, 20, 80]


def with_batch_norm() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


@pytest.mark.parametrize(
    ("strategy", "options"),
    [("all-reduce", {}), ("peer-gradients", {}), ("zero", {}), ("pipeline", {"mesh": "data=2,pipeline=2"})],
)
def test_the_statistics_of_batch_norm_are_no_disagreement(strategy, options, tmp_path):
    inputs = 5 * torch.randn(64, 3, generator=torch.Generator().manual_seed(0))
    samples = (inputs, inputs[:, 0].gt(0).long())
    specification = Specification(strategy=strategy, workers=4, batch_size=8, epochs=1, **options)
    run = lab.train(specification, task=Task(model=with_batch_norm, train=samples, test=samples), out=tmp_path / "run")
    assert run.history[-1]["consensus"] < 1e-5
