"""The results of a few small runs, which a refactoring may not change.

Change a number only together with an entry in `manyhands.runs.corrections` that concerns its run.
"""

from pathlib import Path
from typing import Any

import pytest
import torch

from manyhands import Specification, Task, train
from manyhands.optim.optimizers import SGD
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.plugins.zoo.models import build
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.traits import traits_of

Result = tuple[float, float, int]

GOLDEN: dict[str, Result] = {
    "single": (0.02655426, 0.62514, 0),
    "all-reduce": (0.021372986, 0.94959, 2260800),
    "parameter-server": (0.032018899, 0.94959, 3014400),
    "parameter-server:consistency=async": (0.022002208, 0.95860, 3014400),
    "gossip": (0.013938121, 1.00078, 3014400),
    "gossip:topology=exponential": (0.014167034, 0.98991, 4521600),
    "local-sgd:period=3": (0.015958586, 0.99801, 753600),
    "fedavg:fraction=0.5,local_epochs=2": (0.027881978, 0.85338, 251200),
    "all-reduce:collective=tree": (0.030723386, 0.94959, 2260800),
    "data-parallel": (0.049637114, 0.94193, 5090400),
    "parameter-server:consistency=ssp:2,servers=2": (0.024131204, 0.93195, 3014400),
    "peer-gradients:compression=top-k:100": (0.022365255, 1.14247, 115200),
    "gossip:compression=int8,topology=star": (0.022541695, 1.03079, 569808),
    "push-sum": (0.014742688, 0.96616, 1507584),
    "ad-psgd": (0.009633192, 1.04928, 816400),
    "post-local-sgd:period=3": (0.019342586, 0.96484, 1695600),
    "slow-momentum:period=3": (0.015958586, 0.81804, 753600),
    "diloco:period=3": (0.015958586, 0.74769, 753600),
    "decoupled-diloco:period=3": (0.009844584, 0.83429, 879200),
    "streaming-diloco": (0.013842244, 1.06887, 313992),
    "streaming-sgd:period=2": (0.014109849, 1.05515, 89160),
    "eager-diloco": (0.013455736, 1.31489, 188400),
    "sparse-loco:period=3": (0.028723777, 1.49779, 20160),
    "noloco:period=3": (0.013740339, 0.98267, 502400),
    "demo": (0.058864556, 1.06010, 62784),
    "elastic-averaging:period=3": (0.011643667, 1.29662, 1067600),
    "fedprox:fraction=0.5,mu=0.5": (0.028362084, 0.88412, 502400),
    "scaffold:fraction=0.5,server_lr=0.7": (0.031733891, 1.00414, 1004800),
    "fednova": (0.015670819, 1.06499, 502432),
    "fedopt": (0.015670745, 1.39222, 502400),
    "feddyn:fraction=0.5": (0.028783527, 0.72961, 502400),
    "fedsgd": (0.015324851, 1.90528, 502400),
    "fedasync": (0.011185683, 1.29004, 502400),
    "fedbuff:buffer=2": (0.011021853, 1.09575, 502400),
    "fedper": (0.013081087, 1.00433, 0),
    "alone": (0.013081087, 1.00433, 0),  # the only layer of this model is personal with fedper, too
    "ditto": (0.014425116, 1.28183, 251200),
    "fedbn resnet": (0.060692507, 2.25535, 83840),
    "fedrep mlp": (0.076190314, 2.18541, 6310400),
    "moon mlp": (0.129962736, 2.17963, 12749440),
    "zero mlp": (0.162992989, 2.18259, 57372480),
    "pipeline mlp": (0.169408095, 1.97937, 1920000),
    "tensor-parallel mlp": (0.091617591, 1.97937, 1920000),
    "ape-x agent": (0.11288374, 0.07785, 334560),
    "dd-ppo agent": (0.053126226, 11.10540, 1757760),
    "impala agent": (0.031074174, 0.43411, 319360),
    "fedavg resnet": (0.060740011, 2.28294, 93056),
    "fedavg:compression=top-k:0.1 resnet": (0.060799907, 2.28523, 57664),
    "all-reduce:compression=int8 resnet": (0.0667914, 2.28087, 334560),
    "all-reduce gpt": (0.007068142, 2.38520, 345600),
    "all-reduce lstm": (0.00643855, 2.41426, 243744),
}
"""by strategy and, unless it is logistic regression, model: seconds on the simulated clock, test loss (of agents: the
training loss) and bytes sent by all nodes, after the last epoch or round"""


@pytest.mark.fast_cases("single", "all-reduce", "parameter-server", "gossip", "diloco:period=3", "fedopt", "zero mlp")
@pytest.mark.parametrize("case", GOLDEN)
def test_last_row(case: str, tmp_path: Path) -> None:
    run = run_of(case, tmp_path / "run")
    seconds, loss, sent = GOLDEN[case]
    # Processors differ in the last bits, and these grow, most of all where they decide a sign.
    tolerance = 1e-2 if case.startswith("streaming-sgd") else 1e-3
    assert result_of(run) == (pytest.approx(seconds, rel=1e-9), pytest.approx(loss, rel=tolerance), sent)


def test_every_strategy_has_a_history() -> None:
    built_in = {name for name, kind in STRATEGIES.items() if kind.__module__.startswith("manyhands.")}
    assert {parse_strategy(case.partition(" ")[0]).name for case in GOLDEN} == built_in


@pytest.mark.slow
def test_data_and_models_have_the_digests_that_stored_runs_know_them_by(tmp_path: Path) -> None:
    source = run_of("fedavg resnet", tmp_path / "run").read_run()["source"]
    assert (source["data"], source["model"]) == ("1048185b8f3a68a2", "309a58bfe8ca3f02")


def result_of(run: RunFolder) -> Result:
    row = run.read_history()[-1]
    return row["seconds"], row["train_loss"] if row["test_loss"] is None else row["test_loss"], row["bytes"]


def next_token(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits.transpose(1, 2), targets, reduction="none").mean(1)


def options_for(model: str) -> tuple[dict[str, Any], Task | None]:
    """The options and the task for a model."""
    if model == "agent":
        return {"partition": PARTITIONS.parse("iid")}, acting_task(CartPole(), copies=2, steps=400)
    if model in ("gpt", "lstm"):
        text = (torch.arange(9) * torch.arange(1, 221)[:, None]) % 11
        data = {"train": (text[:200, :-1], text[:200, 1:]), "test": (text[200:, :-1], text[200:, 1:])}
        task = Task(model=lambda: build(model, (8,), 11, layers=1, width=16), loss=next_token, **data)
        return {"partition": PARTITIONS.parse("iid")}, task
    if model == "resnet":
        small = {"task": "mnist-mini/resnet18:width=4,depths=1-1", "samples": 320, "test_samples": 50}
        return small | {"batch_size": 8, "lr": 0.05}, None
    return {"task": f"mnist-mini/{model or 'logistic'}", "samples": 600}, None


def run_of(case: str, folder: Path) -> RunFolder:
    strategy, _, model = case.partition(" ")
    options, task = options_for(model)
    partition = PARTITIONS.parse("iid" if traits_of(parse_strategy(strategy)).pools_data else "dirichlet:1")
    usual: dict[str, Any] = {"partition": partition, "batch_size": 25, "lr": 0.02}
    specification = Specification(
        strategy=parse_strategy(strategy),
        cluster=Simulated(slow=() if strategy == "single" else ("1:2",), jitter=0.1),
        workers=1 if strategy == "single" else 2 if strategy in ("pipeline", "tensor-parallel") else 4,
        epochs=2,
        optimizer=SGD(momentum=0.5, weight_decay=1e-4),
        seed=3,
        **usual | options,
    )
    return RunFolder(train(specification, task=task, out=folder))
