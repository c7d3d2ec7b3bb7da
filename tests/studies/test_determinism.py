"""The same study gives the same bits, however many threads carry it out and whatever runs beside it."""

import hashlib
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from manyhands import lab
from manyhands.optim.optimizers import SGD
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of

pytestmark = pytest.mark.slow

REPETITIONS = 2
EXAMINED_AGAIN = ("all-reduce", "fedavg", "impala", "pipeline")
"""the strategies whose repetitions do not share the examination of their task"""
FILES = ("model.safetensors", "history.jsonl", "ledger.json")


def small_network() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 8), nn.Tanh(), nn.Linear(8, 4)
    )


def digest(specification: Specification, folder: Path) -> str:
    generator = torch.Generator().manual_seed(0)
    images = torch.randint(0, 256, (120, 1, 8, 8), generator=generator, dtype=torch.uint8)
    targets = images.float().mean((1, 2, 3)).argsort() % 4
    task = Task(model=small_network, train=(images, targets), test=(images, targets), mean=(0.5,), std=(0.3,))
    lab.train(specification, task=None if specification.strategy.algorithm else task, out=folder)
    return hashlib.sha256(b"".join((folder / name).read_bytes() for name in FILES)).hexdigest()


@pytest.mark.parametrize(
    "name",
    [
        *sorted(STRATEGIES.keys() - {"single"}),
        *("parameter-server:consistency=async", "parameter-server:consistency=ssp:1,servers=2"),
        *("peer-gradients:compression=qsgd:3", "gossip:compression=int8"),
    ],
)
def test_all_repetitions_are_one(
    name: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shared_profiling.STATELESS", (__name__,))
    if name in EXAMINED_AGAIN:
        request.getfixturevalue("own_profiling")
    strategy = parse_strategy(name)
    specification = Specification(
        **({"task": "cartpole/mlp:steps=1000", "test_samples": 2} if strategy.algorithm else {}),
        strategy=strategy,
        workers=4,
        epochs=1,
        batch_size=16,
        partition=PARTITIONS.parse(
            "iid" if traits_of(strategy).pools_data or strategy.algorithm else "dirichlet:1,least=12"
        ),
        optimizer=SGD(momentum=0.9),
    )
    digests = set()
    for repetition in range(REPETITIONS):
        cluster = Simulated(jitter=0.4, slow=("2:3",), threads=1 + repetition % 2)
        torch.manual_seed(repetition)  # nobody may depend on what else is drawn
        digests.add(digest(replace(specification, cluster=cluster), tmp_path / str(repetition)))
    assert len(digests) == 1


def test_another_seed_is_another_run(tmp_path: Path) -> None:
    specifications = [Specification(workers=2, epochs=1, seed=seed) for seed in (0, 1)]
    assert len({digest(each, tmp_path / str(each.seed)) for each in specifications}) == 2
