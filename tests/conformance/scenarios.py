"""Small runs with every strategy, compression, aggregation, fault and optimizer, to try them on another device.

They come from the registries. A new member of one gets a run of its own; if it needs values, add them to `VALUES`.
"""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from table import ON_DATA, specify
from torch import nn

from manyhands.nodes.collectives import COLLECTIVES
from manyhands.nodes.faults import FAULTS
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.strategies import parse_strategy
from manyhands.strategies.fedopt import SERVER_OPTIMIZERS
from manyhands.strategies.parameter_server import CONSISTENCIES
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.partition.features import FeatureSkew
from manyhands.tasks.task import Augmentation, Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.aggregation import AGGREGATIONS
from manyhands.updates.compression import COMPRESSIONS
from manyhands.updates.privacy import PRIVACIES
from manyhands.utils.config.values import Family

BUILT_IN = {name: kind for name, kind in OPTIMIZERS.items() if name != "torch"}
VALUES = {
    "block-top-k": "0.1",
    "clipped": "0.1",
    "dp": "1,0.1",
    "dp-sgd": "8",
    "drop-out": "0.3",
    "krum": "1",
    "multi-krum": "1,2",
    "noise": "0.1",
    "powersgd": "2",
    "qsgd": "7",
    "random-k": "0.3",
    "rotation": "30",
    "ssp": "1",
    "top-k": "0.3",
    "trimmed-mean": "0.2",
}
"""of members that cannot do without"""


def layers() -> nn.Module:
    """All kinds of layers that strategies tell apart, with both kinds of dropout."""
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, padding=1, bias=False),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Flatten(),
        Dropout(0.1),
        nn.Linear(256, 8),
        nn.ReLU(),
        nn.Linear(8, 8),
        nn.Tanh(),
        nn.Linear(8, 4),
    )


def dense() -> nn.Module:
    """A chain of dense layers."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 4))


def example(model: Callable[[], nn.Module], augment: bool) -> Task:
    images = torch.randint(0, 256, (150, 1, 8, 8), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    targets = images.float().mean((1, 2, 3)).argsort() % 4
    return Task(
        public=True,
        model=model,
        train=(images[:120], targets[:120]),
        test=(images[120:], targets[120:]),
        mean=(0.5,),
        std=(0.3,),
        augmentation=Augmentation(1) if augment else None,
    )


def members(family: Family[Any]) -> Iterator[tuple[str, str]]:
    """The name and the text of each member."""
    for name in family:
        yield name, f"{name}:{VALUES[name]}" if name in VALUES else name


def scenarios() -> dict[str, dict[str, Any]]:
    """The options of each run, by a name for it."""
    runs: dict[str, dict[str, Any]] = {name: {"strategy": name} for name in ON_DATA}
    for option, strategy, family in (
        ("aggregation", "fedavg", AGGREGATIONS),
        ("collective", "all-reduce", COLLECTIVES),
        ("compression", "all-reduce", COMPRESSIONS),
        ("compression", "fedavg", COMPRESSIONS),
        ("consistency", "parameter-server", CONSISTENCIES),
        ("privacy", "fedavg", PRIVACIES),
        ("server_optimizer", "fedopt", SERVER_OPTIMIZERS),
    ):
        runs |= {
            f"{strategy} {option} {name}": {"strategy": f"{strategy}:{option}={text}"} for name, text in members(family)
        }
    for name, text in members(FAULTS):
        runs[f"fault {name}"] = {"faults": text if name in VALUES else f"{text}:0.2"}
    for name, text in members(PARTITIONS):
        if issubclass(PARTITIONS[name], FeatureSkew):
            runs[f"partition {name}"] = {"partition": text}
    for name, kind in BUILT_IN.items():
        # With the usual epsilon, Adam turns the rounding error of a gradient near zero into a large step.
        calm = {"epsilon": 1e-4} if name == "adamw" else {}
        runs[f"optimizer {name}"] = {"optimizer": kind(clip_norm=0.5, **calm)}
        runs[f"optimizer {name}, dense"] = {"optimizer": kind(), "model": dense}
    runs["fedavg privacy dp"]["model"] = runs["fedavg privacy dp-sgd"]["model"] = dense  # they refuse batch statistics
    return runs | {
        "fault crash": {"strategy": "all-reduce", "faults": "crash:1@step:1,rejoin@step:3", "partition": "iid"},
        "adasum": {"strategy": "all-reduce:combine=adasum", "workers": 4},
        "augmentation": {"strategy": "all-reduce", "augment": True},
        "secure aggregation": {"strategy": "fedavg:secure=true"},
        "buckets": {"strategy": "parameter-server:aggregation=median,bucket=2"},
        "sharded servers": {"strategy": "parameter-server:servers=2"},
        "clients with a proximal term": {"strategy": "fedprox:mu=0.1", "model": dense},
    }


def prepare(options: dict[str, Any]) -> tuple[Specification, Task]:
    options = {"strategy": "fedavg", "model": layers, "partition": "dirichlet:1,least=10", "workers": 5, **options}
    model, strategy = options.pop("model"), parse_strategy(options.pop("strategy"))
    options["partition"] = PARTITIONS.parse("iid" if traits_of(strategy).pools_data else options["partition"])
    options["faults"] = tuple(FAULTS.parse(text) for text in filter(None, [options.get("faults")]))
    options = {"batch_size": 16, "evaluate_every": 2} | options
    return specify(strategy, options.pop("workers"), **options), example(model, options.get("augment", False))


SCENARIOS = scenarios()
