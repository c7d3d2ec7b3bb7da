"""What the conformance tests run over: every registered strategy, and how its runs are compared with each other."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import fields, replace
from math import cos, pi
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_
from toys import Deep, DeepDropped, Dropped, Plain, Shallow, ShallowDropped, toy

from manyhands import lab
from manyhands.nodes.collectives import COLLECTIVES
from manyhands.optim.optimizers import SGD
from manyhands.strategies import STRATEGIES, Strategy, parse_strategy
from manyhands.strategies.base import DividedModel
from manyhands.studies.conformance import runs
from manyhands.studies.conformance.runs import distance as distance
from manyhands.studies.conformance.runs import flat as flat
from manyhands.studies.conformance.trials import Interrupt as Interrupt
from manyhands.tasks.partition import PARTITIONS
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.runtime import Runtime
from manyhands.updates.compression import Uncompressed

EXTRA = {
    "ad-psgd": ["topology=star", "compression=int8"],
    "all-reduce": [
        *(f"collective={name}" for name in COLLECTIVES if name != "native"),
        *("compression=bf16", "compression=sign", "compression=random-k:9,collective=ring", "compression=powersgd:2"),
        *("compression=eden:2", "compression=eden:2,reduce=gather", "collective=ring,compression=eden:2,back=4"),
    ],
    "data-parallel": ["compression=qsgd:7"],
    "decoupled-diloco": ["period=3,quorum=0.25", "compression=int8"],
    "demo": ["compression=none"],
    "diloco": [
        "period=3",
        "compression=eden:4,reduce=slices",
        "compression=top-k:0.3",
        "compression=int8:reduce=slices",
    ],
    "eager-diloco": ["period=2", "compression=int8"],
    "alone": ["fraction=0.5,local_epochs=2"],
    "ditto": ["fraction=0.5,pull=0.1,compression=int8"],
    "elastic-averaging": ["period=3,pull=0.5", "compression=bf16"],
    "fedavg": ["fraction=0.5,local_epochs=2", "compression=int8"],
    "fedasync": ["fraction=0.5,staleness=constant", "staleness=hinge:1,1,alpha=1"],
    "fedbn": ["fraction=0.5,local_epochs=2", "compression=top-k:0.3"],
    "fedbuff": ["buffer=2,fraction=0.5,server_lr=0.5", "compression=bf16"],
    "feddyn": ["fraction=0.5,alpha=0.1"],
    "fednova": ["fraction=0.5,mu=0.1", "compression=top-k:0.3"],
    "fedopt": ["server_optimizer=sgd:momentum=0.9", "server_optimizer=adagrad", "server_optimizer=yogi,fraction=0.5"],
    "fedper": ["fraction=0.5,local_epochs=2", "compression=int8"],
    "fedprox": ["fraction=0.5,mu=0.5"],
    "fedrep": ["fraction=0.5,head_epochs=2"],
    "fedsgd": ["fraction=0.5", "compression=qsgd:7"],
    "gossip": [
        *(f"topology={name}" for name in ("star", "complete", "exponential", "one-peer-exponential")),
        *("order=adapt-then-combine", "compression=top-k:0.3,consensus_step=0.5"),
    ],
    "local-sgd": ["period=3", "compression=powersgd:1"],
    "moon": ["fraction=0.5,mu=5,temperature=0.1"],
    "noloco": ["period=2", "compression=int8"],
    "parameter-server": [
        *("consistency=async", "consistency=ssp:2", "servers=3", "servers=2,consistency=async,staleness_aware=true"),
        *("servers=2,consistency=ssp:1", "compression=top-k:20,servers=2"),
    ],
    "peer-gradients": ["compression=random-k:0.5"],
    "pipeline": ["schedule=gpipe,micro_batches=3", "schedule=interleaved", "schedule=zero-bubble"],
    "post-local-sgd": ["period=3,switch=0.3"],
    "push-sum": ["topology=directed-ring", "topology=complete", "compression=bf16"],
    "scaffold": ["fraction=0.5,server_lr=0.5", "compression=int8"],
    "slow-momentum": ["period=3,slow_momentum=0.7"],
    "sparse-loco": ["period=3,error_decay=0.5", "compression=none"],
    "streaming-diloco": ["period=4,fragments=2,overlap=2", "fragments=1,overlap=0", "compression=e3m0"],
    "streaming-sgd": ["period=3,overlap=4,outer_lr=1.2,ramp=5", "period=2,overlap=2,reduce=slices"],
    "zero": ["stage=1", "stage=3"],
}
ON_DATA = [name for name, strategy in STRATEGIES.items() if not strategy.algorithm]
"""all strategies but those that need environments, which have tests of their own: see ``test_acting``"""
VARIANTS = [*ON_DATA, *(f"{name}:{options}" for name, several in EXTRA.items() for options in several)]
TYPICAL = ("all-reduce", "gossip", "diloco", "fedavg", "scaffold", "parameter-server:consistency=async")
"""one variant of each family"""
ALIKE_ROUNDS = ("alone", "ditto", "fedbn", "feddyn", "fednova", "fedopt", "fedprox", "fedrep", "fedsgd", "moon")
"""methods that differ from fedavg, scaffold or fedper only in what clients and server compute"""
MERGED = {
    "ad-psgd": ["topology=star,compression=int8"],
    "decoupled-diloco": ["period=3,quorum=0.25,compression=int8"],
    "diloco": ["compression=eden:4,reduce=slices", "period=3,compression=top-k:0.3", "compression=int8:reduce=slices"],
    "eager-diloco": ["period=2,compression=int8"],
    "elastic-averaging": ["period=3,pull=0.5,compression=bf16"],
    "fedavg": ["fraction=0.5,local_epochs=2,compression=int8"],
    "fedasync": ["fraction=0.5,staleness=hinge:1,1,alpha=1"],
    "fedbn": ["fraction=0.5,local_epochs=2,compression=top-k:0.3"],
    "fedbuff": ["buffer=2,fraction=0.5,server_lr=0.5,compression=bf16"],
    "fednova": ["fraction=0.5,mu=0.1,compression=top-k:0.3"],
    "fedper": ["fraction=0.5,local_epochs=2,compression=int8"],
    "fedsgd": ["fraction=0.5,compression=qsgd:7"],
    "gossip": [
        *("topology=star,order=adapt-then-combine", "topology=one-peer-exponential"),
        "compression=top-k:0.3,consensus_step=0.5",
    ],
    "local-sgd": ["period=3,compression=powersgd:1"],
    "noloco": ["period=2,compression=int8"],
    "parameter-server": [
        *("consistency=async", "servers=2,consistency=async,staleness_aware=true"),
        *("servers=2,consistency=ssp:1", "compression=top-k:20,servers=2"),
    ],
    "push-sum": ["topology=directed-ring,compression=bf16"],
    "scaffold": ["fraction=0.5,server_lr=0.5,compression=int8"],
    "streaming-diloco": ["period=4,fragments=2,overlap=2,compression=e3m0", "fragments=1,overlap=0"],
}
"""the options of `EXTRA` in fewer variants"""
ONLY_WITH_OPTIONS = (
    *("ad-psgd", "data-parallel", "decoupled-diloco", "eager-diloco", "elastic-averaging", "fedasync", "fedbuff"),
    *("fedper", "local-sgd", "noloco", "peer-gradients", "post-local-sgd", "push-sum", "scaffold", "slow-momentum"),
    *("sparse-loco", "streaming-diloco", "streaming-sgd", *ALIKE_ROUNDS),
)
"""their variants also run the code of their defaults"""
REPEATING = (
    *("all-reduce:collective=ring", "all-reduce:compression=eden:2", "diloco:compression=int8:reduce=slices"),
    *("demo:compression=none", "sparse-loco:compression=none", "fedopt:server_optimizer=adagrad"),
    "streaming-diloco:fragments=1,overlap=0",
)
"""other variants run their code too"""
COVERING = [
    variant
    for variant in (*ON_DATA, *(f"{name}:{one}" for name, several in (EXTRA | MERGED).items() for one in several))
    if variant not in (*ONLY_WITH_OPTIONS, *REPEATING)
]
"""for costly tests: every strategy with each of its options, in few variants"""
SYNCHRONOUS = [variant for variant in VARIANTS if not parse_strategy(variant).order_matters]
LOOSE = {"all-reduce:compression=bf16": 1e-2, "all-reduce:compression=powersgd:2": 1e-3}
"""synchronous variants of which the last bit depends on the backend's order of summing: how far apart they may end"""
CRAFT = SGD(momentum=0.9, nesterov=True, weight_decay=1e-2, clip_norm=0.5)


def repeats_options(variant: str) -> bool:
    """Whether this is one of `ALIKE_ROUNDS` with options, which it takes as fedavg, scaffold or fedper do."""
    name, _, options = variant.partition(":")
    return name in ALIKE_ROUNDS and bool(options)


def craft(variant: str) -> SGD:
    """Everything that the optimiser can do for a variant; servers that share the weights know no norm of the whole."""
    return replace(CRAFT, clip_norm=None) if traits_of(parse_strategy(variant)).sharded else CRAFT


def specify(variant: str | Strategy, workers: int, **options: Any) -> Specification:
    """A specification of a variant; ``single`` has one worker whatever is asked for."""
    strategy = parse_strategy(variant) if isinstance(variant, str) else variant
    defaults: dict[str, Any] = {"cluster": Simulated(threads=1), "batch_size": 8, "lr": 0.1, "seed": 3, "epochs": 2}
    if "rounds" in options:
        del defaults["epochs"]
    return Specification(strategy=strategy, workers=1 if strategy.name == "single" else workers, **(defaults | options))


def task_of(variant: str, model: type[nn.Module] = Plain, samples: int = 240) -> Task:
    """The toy task for a variant, with a deeper model than this one if workers divide it."""
    if "interleaved" in variant:  # each worker has several chunks
        model = DeepDropped if model is Dropped else Deep
    elif isinstance(parse_strategy(variant), DividedModel):
        model = ShallowDropped if model is Dropped else Shallow
    return toy(model, samples)


def harsh(variant: str, length: int, **options: Any) -> Specification:
    """Everything that has a state: momentum, a warm-up, jitter, a straggler, a slow network and unequal parts."""
    strategy = parse_strategy(variant)
    defaults = {
        f"{strategy.unit}s": length,
        "batch_size": 9,
        "cluster": Simulated(jitter=0.3, slow=("0:3",), threads=1, bandwidth="10Mbit/s"),
        "optimizer": craft(variant),
        "warm_up": 1.5,
        "partition": PARTITIONS.parse("iid" if traits_of(strategy).pools_data else "dirichlet:0.7"),
    }
    return specify(variant, workers=4, **(defaults | options))


def harsh_task(variant: str) -> Task:
    """With norms and dropout. A divided model gets fewer samples, because its steps take many messages."""
    return task_of(variant, Dropped, 48 if isinstance(parse_strategy(variant), DividedModel) else 120)


def empty_subclass(strategy: Strategy) -> Strategy:
    kind = type("Subclass", (type(strategy),), {"__module__": __name__})
    return kind(**{option.name: getattr(strategy, option.name) for option in fields(strategy)})


class Run(runs.TrainedRun):
    """With the files that only built-in strategies are held to."""

    @property
    def clients(self) -> list[dict[str, Any]]:
        """What the run tells of each client; nothing if its strategy has no rounds."""
        file = self.folder / "clients.jsonl"
        return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []

    def files(self) -> dict[str, bytes]:
        """The files that two equal runs have in common, byte by byte."""
        names = ["model.safetensors", "history.jsonl", "ledger.json", "evaluation.json", "partition.json"]
        clients = ["clients.jsonl"] if (self.folder / "clients.jsonl").exists() else []
        return {name: (self.folder / name).read_bytes() for name in (*names, *clients)}

    def files_without_census(self) -> dict[str, Any]:
        """The `files`, without the memory that is counted in more steps, and more fully, for code of your own."""
        ledger = json.loads((self.folder / "ledger.json").read_text())
        for node in ledger["nodes"]:
            node.pop("memory_in_step", None)
            node["memory"].pop("kept", None)
        return self.files() | {"ledger.json": ledger}


def train(specification: Specification, task: Task, folder: Path, **options: Any) -> Run:
    return Run(lab.train(specification, task=task, out=folder, **options))


def assert_is_predicted(run: Run, specification: Specification, task: Task) -> None:
    """A dry run has the run's times, bytes and ledgers, in which every moment of a node is booked."""
    result, ledgers = lab.dry_run(specification, task=task), {node["rank"]: node for node in run.ledger["nodes"]}
    assert result.seconds == run.ledger["seconds"] == run.ledger["wall_seconds"] == run.history[-1]["seconds"] > 0
    rows = [(row["completed"], row["seconds"], row["bytes"]) for row in run.history]
    assert [tuple(row) for row in result.rows] == rows
    assert result.samples == run.history[-1]["samples"]
    assert result.ledgers.keys() == ledgers.keys()
    strategy = specification.strategy
    compresses = strategy.name == "streaming-sgd" or not isinstance(strategy.compression, Uncompressed)
    for rank, node in ledgers.items():
        predicted = json.loads(json.dumps(result.ledgers[rank].to_json()))
        if compresses:  # a dry run codes nothing, so it lacks what a compression keeps
            assert predicted["memory"].pop("kept", 0) <= node["memory"].pop("kept", 0)
        assert predicted == {key: value for key, value in node.items() if key not in ("rank", "role", "memory_in_step")}
        seconds = node["seconds"]
        nanoseconds = [round(seconds[part] * 1e9) for part in seconds if part != "hidden_communication"]
        assert len(nanoseconds) == 5
        assert sum(nanoseconds) == round(run.ledger["seconds"] * 1e9), node
        assert min(seconds.values()) >= 0
        assert seconds["evaluation"] == 0


def initial_module(specification: Specification, task: Task) -> nn.Module:
    """The model with the weights that every node starts with."""
    return Runtime(lab.prepare(specification, task)).make_learner().module


def batches(specification: Specification, task: Task) -> Iterator[list[np.ndarray]]:
    """For each step the samples of each worker, drawn as the nodes draw them."""
    experiment = lab.prepare(specification, task)
    make = Runtime(experiment).make_nodes(Runtime(experiment).make_learner())
    nodes = [make(rank) for rank in experiment.workers]
    while True:
        yield [node.next_batch().indices for node in nodes if node.batch_source.sampler is not None]


def plain_sgd(
    module: nn.Module,
    steps: Iterable[np.ndarray],
    task: Task,
    lrs: list[float],
    optimizer: SGD,
    period: int | None = None,
) -> Tensor:
    """The loop that everybody would write by hand, on the samples given for each step; the weights after it.

    ``period``: steps after which the optimiser starts afresh, as it does in each round of a federated strategy.
    """
    torch_optimizer = None
    for step, (indices, lr) in enumerate(zip(steps, lrs, strict=False)):
        if torch_optimizer is None or (period and step % period == 0):
            torch_optimizer = torch.optim.SGD(
                module.parameters(),
                lr=lr,
                momentum=optimizer.momentum,
                nesterov=optimizer.nesterov,
                weight_decay=optimizer.weight_decay,
            )
        torch_optimizer.param_groups[0]["lr"] = lr
        torch_optimizer.zero_grad()
        F.cross_entropy(module(task.train.inputs[indices]), task.train.targets[indices]).backward()
        if optimizer.clip_norm:
            clip_grad_norm_(module.parameters(), optimizer.clip_norm)
        torch_optimizer.step()
    return flat({name: tensor.detach() for name, tensor in module.state_dict().items()})


def cosine(lr: float, steps: int, period: int = 1) -> list[float]:
    """The learning rates of a cosine schedule that moves every ``period`` steps."""
    return [lr * (1 + cos(pi * (step // period * period) / steps)) / 2 for step in range(steps)]
