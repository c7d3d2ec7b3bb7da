"""Each strategy ends with the weights of its reference: a plain float64 loop, written from the paper.

A strategy without a reference fails. ``python tests/references/test_references.py [STRATEGY …]`` measures the
differences for the documentation, and ``python docs/tables.py`` writes them there.
"""

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from inspect import signature
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch
from events import recorded
from safetensors.torch import load_file
from torch import Tensor, nn

from manyhands import Simulated, Specification, StartingPoint, Task, train
from manyhands.nodes.layout import Layout
from manyhands.optim.optimizers import SGD, AdamW, SignSGD
from manyhands.optim.schedule import Cosine, Step
from manyhands.plugins.rl.environments import CartPole, GridWorld
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.config.values import Value

REFERENCES = Path(__file__).parents[2] / "references"
DIFFERENCES = REFERENCES / "differences.json"
LIMIT = 1e-5
"""largest relative difference between the weights"""


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def wide() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 60), nn.Tanh(), nn.Linear(60, 3))


def normed() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))


def deep() -> nn.Module:
    return nn.Sequential(
        nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)
    )


def walking() -> Task:
    """Short walks."""
    return acting_task(GridWorld(), copies=2, steps=700)


def swinging() -> Task:
    return acting_task(CartPole(), copies=3, steps=900)


@dataclass(frozen=True)
class Case:
    """A strategy with options, and the options of its run that differ from `specify`."""

    strategy: str
    run: dict[str, Any] = field(default_factory=dict)
    model: Callable[[], nn.Module] = network
    task: Callable[[], Task] | None = None
    """what to learn instead of `clouds`"""

    def __str__(self) -> str:
        return " ".join([self.strategy, *(f"{name}={value}" for name, value in self.run.items())])


UNEQUAL = {"partition": PARTITIONS.parse("dirichlet:1")}
"""workers with different data, and different amounts of it"""
MOMENTUM = {"optimizer": SGD(momentum=0.9, nesterov=True, weight_decay=1e-2), "schedule": Cosine(), "warm_up": 1}
"""with learning rates that change"""
UNEVEN = {"cluster": Simulated(threads=1, slow=("0:3",), jitter=0.5)}
"""one slow worker, and messages in no regular order"""
CHANGING = {"schedule": Cosine(), "epochs": 5}
ADAMW = {"optimizer": AdamW(), "lr": 0.01}

CASES: dict[str, list[Case]] = {
    "ad-psgd": [
        Case("ad-psgd"),
        Case("ad-psgd", UNEVEN | {"workers": 5, "optimizer": SGD(momentum=0.9, weight_decay=1e-2), "lr": 0.02}),
        Case("ad-psgd:topology=complete", {"cluster": Simulated(threads=1, jitter=0.5, bandwidth="1Mbit/s")}),
        Case("ad-psgd:topology=star", UNEQUAL | UNEVEN),
    ],
    "all-reduce": [
        Case("all-reduce", MOMENTUM),
        Case("all-reduce", UNEQUAL),
        Case("all-reduce:combine=adasum", ADAMW),
        Case("all-reduce:combine=adasum", UNEQUAL | MOMENTUM),
    ],
    "ape-x": [
        Case("ape-x", {"seed": 2}, task=walking),  # with seeds 0, 1 or 3, the result depends on the build of PyTorch
        Case("ape-x:alpha=0,follow=7,capacity=300", UNEVEN | MOMENTUM, task=walking),
        Case("ape-x:replays=2,beta=1", {"workers": 2}, task=swinging),
    ],
    "data-parallel": [Case("data-parallel", MOMENTUM), Case("data-parallel", {"workers": 3})],
    "dd-ppo": [
        Case("dd-ppo:preempt=1", MOMENTUM, task=walking),
        Case("dd-ppo", UNEVEN, task=walking),
        Case("dd-ppo:preempt=0.5", UNEVEN | {"workers": 2, "lr": 0.01}, task=swinging),
    ],
    "decoupled-diloco": [
        Case("decoupled-diloco:period=5", ADAMW),
        Case("decoupled-diloco:period=5,quorum=1", {"cluster": Simulated(threads=1, slow=("0:1000",))}),
        Case("decoupled-diloco:period=4,quorum=0.25,grace=0,outer_lr=0.5", UNEVEN | {"optimizer": SGD(momentum=0.9)}),
    ],
    "demo": [
        Case("demo:compression=block-top-k:0.1,dct=true", UNEQUAL),
        Case("demo", {"optimizer": SignSGD(), "lr": 0.01}),
        Case("demo:compression=none", MOMENTUM),
        Case("demo:mean_over=senders,compression=block-top-k:0.1,dct=true"),
    ],
    "diloco": [
        Case("diloco:period=5", ADAMW),
        Case("diloco:outer_lr=0.5,outer_momentum=0.6", UNEQUAL),
        Case("diloco:period=100", MOMENTUM),
        Case("diloco:period=5,compression=e3m0:8,reduce=slices", UNEQUAL),
    ],
    "ditto": [
        Case("ditto", MOMENTUM | {"epochs": 6}),
        Case("ditto:pull=0.1,fraction=0.5,local_epochs=2", UNEQUAL | {"epochs": 6}),
    ],
    "streaming-sgd": [
        Case("streaming-sgd"),
        Case("streaming-sgd:period=2,overlap=3,outer_lr=1.2,ramp=4", ADAMW | {"epochs": 1}, wide),
        Case("streaming-sgd:period=5,overlap=1", UNEQUAL, wide),
        Case("streaming-sgd:reduce=slices", UNEQUAL, wide),
        Case("streaming-sgd:period=2,overlap=2,outer_lr=1.2,ramp=4,reduce=slices", ADAMW | {"epochs": 1}, wide),
    ],
    "eager-diloco": [
        Case("eager-diloco", ADAMW),
        Case("eager-diloco:period=5,outer_lr=0.5", UNEQUAL),
    ],
    "elastic-averaging": [
        Case("elastic-averaging:period=3"),
        Case("elastic-averaging:period=2,pull=0.5", UNEQUAL | UNEVEN | {"optimizer": SGD(momentum=0.9, nesterov=True)}),
    ],
    "fedasync": [
        Case("fedasync", UNEQUAL),
        Case("fedasync:alpha=0.9,rho=0.5,staleness=polynomial:1", UNEVEN | MOMENTUM | {"epochs": 5}),
        Case("fedasync:fraction=0.5", {"workers": 6, "cluster": Simulated(threads=1, jitter=0.5, bandwidth="1Mbit/s")}),
    ],
    "fedavg": [Case("fedavg", MOMENTUM), Case("fedavg:fraction=0.5,local_epochs=2", UNEQUAL)],
    "fedbn": [Case("fedbn", MOMENTUM, normed), Case("fedbn:fraction=0.5,local_epochs=2", UNEQUAL, normed)],
    "fedbuff": [
        Case("fedbuff", UNEQUAL),
        Case("fedbuff:buffer=3,server_lr=0.5,staleness=polynomial:1", UNEVEN | MOMENTUM | {"epochs": 5}),
        Case("fedbuff:buffer=5,fraction=0.5", UNEVEN | {"workers": 6}),
    ],
    "feddyn": [Case("feddyn"), Case("feddyn:alpha=0.1,fraction=0.5,local_epochs=2", UNEQUAL | CHANGING)],
    "fednova": [
        Case("fednova", UNEQUAL),
        Case("fednova:fraction=0.5,local_epochs=2", UNEQUAL | CHANGING | {"optimizer": SGD(momentum=0.8)}),
        Case("fednova:mu=0.5", UNEQUAL),
    ],
    "fedopt": [
        Case("fedopt", MOMENTUM),
        Case("fedopt:server_optimizer=yogi:beta2=0.6,fraction=0.5", UNEQUAL),
        Case("fedopt:server_optimizer=adagrad:tau=0.01,local_epochs=2", UNEQUAL),
        Case("fedopt:server_optimizer=sgd:lr=0.7,momentum=0.9", UNEQUAL),
    ],
    "alone": [Case("alone", MOMENTUM), Case("alone:fraction=0.5,local_epochs=2", UNEQUAL)],
    "fedper": [Case("fedper", MOMENTUM), Case("fedper:fraction=0.5,local_epochs=2", UNEQUAL)],
    "fedprox": [Case("fedprox:mu=1", MOMENTUM), Case("fedprox:mu=0.5,fraction=0.5,local_epochs=2", UNEQUAL)],
    "fedrep": [
        Case("fedrep", MOMENTUM | {"epochs": 6}),
        Case("fedrep:head_epochs=3,layers=2,fraction=0.5,local_epochs=2", UNEQUAL | {"epochs": 6}, deep),
    ],
    "fedsgd": [Case("fedsgd", MOMENTUM | UNEQUAL), Case("fedsgd:fraction=0.5", UNEQUAL)],
    "gossip": [
        Case("gossip", UNEQUAL),
        Case("gossip:topology=star", MOMENTUM),
        Case("gossip:topology=one-peer-exponential", {"workers": 5}),
        Case("gossip:order=adapt-then-combine", UNEQUAL),
        Case("gossip:compression=top-k:20,consensus_step=0.4", MOMENTUM),
        Case("gossip:compression=top-k:9,order=adapt-then-combine", UNEQUAL),
    ],
    "impala": [
        Case("impala", task=walking),
        Case("impala", UNEVEN | MOMENTUM | {"lr": 0.01}, task=swinging),
    ],
    "local-sgd": [
        Case("local-sgd:period=4"),
        Case("local-sgd:period=5", UNEQUAL | MOMENTUM),
        Case("local-sgd:period=100"),
        Case("local-sgd", UNEQUAL),
    ],
    "moon": [Case("moon"), Case("moon:mu=5,temperature=0.2,fraction=0.5,local_epochs=2", UNEQUAL | CHANGING)],
    "noloco": [
        Case("noloco", ADAMW),
        Case("noloco:period=5,outer_lr=0.5", UNEQUAL | {"workers": 3}),
    ],
    "parameter-server": [
        Case("parameter-server", {"optimizer": SGD(momentum=0.9)}),
        Case("parameter-server:consistency=async", UNEQUAL | UNEVEN),
        Case("parameter-server:consistency=async,staleness_aware=true", UNEVEN | {"lr": 0.05}),
        Case("parameter-server:consistency=ssp:2", UNEVEN | {"optimizer": SGD(momentum=0.9), "lr": 0.02}),
    ],
    "peer-gradients": [Case("peer-gradients", MOMENTUM), Case("peer-gradients:compression=top-k:9", UNEQUAL)],
    "pipeline": [
        Case("pipeline", MOMENTUM, deep),
        Case("pipeline:schedule=gpipe,micro_batches=3", ADAMW, deep),
        Case("pipeline:schedule=interleaved", {"workers": 2}, deep),
        Case("pipeline:schedule=zero-bubble", MOMENTUM | {"workers": 3}, deep),
    ],
    "post-local-sgd": [
        Case("post-local-sgd:period=5", UNEQUAL | MOMENTUM),
        Case("post-local-sgd:period=3,switch=0.3"),
        Case("post-local-sgd:period=3,compression=top-k:9"),
    ],
    "push-sum": [
        Case("push-sum", UNEQUAL | {"workers": 5}),
        Case("push-sum:topology=edges:0-1,1>2,2>3,3>0", MOMENTUM),
    ],
    "scaffold": [
        Case("scaffold"),
        Case("scaffold:server_lr=0.7,fraction=0.5,local_epochs=2", UNEQUAL | CHANGING),
        Case("scaffold:fraction=0.5", UNEQUAL | MOMENTUM | {"lr": 0.03}),
        Case("scaffold", UNEQUAL | ADAMW | {"schedule": "exponential:0.8"}),
    ],
    "single": [Case("single", {"workers": 1}), Case("single", MOMENTUM | {"workers": 1})],
    "slow-momentum": [
        Case("slow-momentum:period=5", UNEQUAL | MOMENTUM),
        Case("slow-momentum:period=3,slow_momentum=0.7,slow_lr=0.8", {"schedule": Step((0.5,))}),
    ],
    "sparse-loco": [
        Case("sparse-loco:period=5", ADAMW),
        Case("sparse-loco:period=5,compression=block-top-k:0.25,bits=2", UNEQUAL),
        Case("sparse-loco:compression=none,outer_lr=0.8", ADAMW),
        Case("sparse-loco:period=5,mean_over=senders,compression=block-top-k:0.25,bits=2"),
    ],
    "streaming-diloco": [
        Case("streaming-diloco", ADAMW),
        Case("streaming-diloco:period=7,fragments=2,overlap=3,own_share=0.2", UNEQUAL),
        Case("streaming-diloco:period=4,fragments=2,overlap=0", MOMENTUM),
    ],
    "tensor-parallel": [Case("tensor-parallel", MOMENTUM), Case("tensor-parallel", ADAMW | {"workers": 3})],
    "zero": [
        Case("zero:stage=1", UNEQUAL | MOMENTUM),
        Case("zero", ADAMW),
        Case("zero:stage=3", UNEQUAL | MOMENTUM | {"workers": 3}),
    ],
}
"""for each strategy the settings in which it is compared"""
FAST = ("single", "all-reduce", "parameter-server", "local-sgd", "diloco", "gossip", "fedavg", "fedbuff", "zero")


def clouds(model: Callable[[], nn.Module] = network) -> Task:
    """Three overlapping clouds of points."""
    generator = torch.Generator().manual_seed(7)
    targets = torch.arange(270) % 3
    inputs = torch.randn(270, 6, generator=generator)
    inputs[:, :3] += torch.eye(3)[targets]
    return Task(model=model, train=(inputs[:240], targets[:240]), test=(inputs[240:], targets[240:]))


def specify(case: Case) -> Specification:
    defaults = {"workers": 4, "epochs": 3, "batch_size": 8, "lr": 0.1, "seed": 3, "optimizer": SGD()}
    defaults["cluster"] = Simulated(threads=1)
    return Specification(strategy=parse_strategy(case.strategy), **defaults | case.run)


def reference_of(name: str) -> Callable[..., Tensor]:
    """The function in ``references`` that has the strategy's name."""
    module = name.replace("-", "_")
    return getattr(import_module(module), module)  # type: ignore[no-any-return]


def difference(case: Case, folder: Path, **arguments: Any) -> float:
    """Relative difference between the weights of a simulated run and of its reference, which may get ``arguments``."""
    specification, task = specify(case), case.task() if case.task else clouds(case.model)
    with recorded() as events:
        run = load_file(train(specification, task=task, out=folder) / "model.safetensors")
    start = StartingPoint(specification, task)
    function = reference_of(specification.strategy.name)
    steps = -(-len(task.train) // (specification.workers * specification.batch_size)) * specification.total
    strategy = specification.strategy
    known = {"steps": steps, "rounds": specification.total, "lr": specification.lr, "events": events}
    known |= vars(specification.chosen_optimizer) | vars(strategy) | arguments
    known |= vars(start.algorithm) if start.algorithm else {}
    for value in [value for value in vars(strategy).values() if isinstance(value, Value)]:
        known |= vars(value)  # such as the k of a compression
    if known.get("period") == "epoch":
        known["period"] = steps // specification.total
    problem = import_module("problem").Problem(start)
    expected = function(problem, **{name: known[name] for name in signature(function).parameters if name in known})
    found = torch.cat([run[name].flatten().double() for name, _ in start.model.named_parameters()])
    found = torch.cat([found, *own_models(specification, problem, found, folder)])
    return float((found - expected).norm() / expected.norm())


def own_models(specification: Specification, problem: Any, shared: Tensor, folder: Path) -> list[Tensor]:
    """The models of the clients, if they keep some of their parameters, or all, for themselves."""
    personal = specification.strategy.personal(Layout.of(problem.model))
    if personal is None:
        return []
    checkpoint, own = Checkpoint.load(RunFolder(folder)), personal[: len(shared)]
    kept = [checkpoint.tensors_of(rank).get("state/personal") for rank in range(specification.workers)]
    values = [problem.x0[own] if one is None else one[: int(own.sum())].double() for one in kept]
    return [shared.masked_scatter(own, value) for value in values]


def test_every_strategy_has_a_reference() -> None:
    assert CASES.keys() == STRATEGIES.keys()


@pytest.mark.fast_cases(*(str(CASES[name][0]) for name in FAST))
@pytest.mark.parametrize("case", [case for cases in CASES.values() for case in cases], ids=str)
def test_a_strategy_ends_with_the_weights_of_its_reference(case: Case, tmp_path: Path) -> None:
    assert difference(case, tmp_path / "run") <= LIMIT


def test_the_documentation_has_the_differences_of_all_settings() -> None:
    measured = json.loads(DIFFERENCES.read_text())
    assert {name: own["settings"] for name, own in measured.items()} == {name: len(own) for name, own in CASES.items()}
    assert max(own["difference"] for own in measured.values()) <= LIMIT


if __name__ == "__main__":
    sys.path.insert(0, str(REFERENCES))
    measured = json.loads(DIFFERENCES.read_text())
    with TemporaryDirectory() as folder:
        for name in sys.argv[1:] or CASES:
            found = [difference(case, Path(folder, name, str(n))) for n, case in enumerate(CASES[name])]
            measured[name] = {"settings": len(found), "difference": max(found)}
    DIFFERENCES.write_text(json.dumps(dict(sorted(measured.items())), indent=1) + "\n")
