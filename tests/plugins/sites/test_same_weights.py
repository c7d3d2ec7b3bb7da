"""Sites that have only their own samples, and a server that has none, give the results of the simulation."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from federation import NAMES, PATIENT, TEST, TRAIN, Federation, everything, network, own, specified, states, weights
from torch import Tensor, nn

from manyhands import Metric, Task, lab
from manyhands.learner.lora import Lora
from manyhands.nodes.faults import FAULTS
from manyhands.plugins.sites.checks import check_strategy
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES
from manyhands.tasks.partition import Partition
from manyhands.utils.errors import UserError


def supported() -> list[str]:
    names = []
    for name, kind in STRATEGIES.items():
        with suppress(UserError):
            check_strategy(kind())
            names += [name] * (not kind().algorithm)
    return names


SYNCHRONOUS = [name for name in supported() if not STRATEGIES[name]().order_matters]
VARIANTS = [
    "fedavg:fraction=0.67,compression=top-k:0.3",
    "scaffold:fraction=0.67,local_steps=2,compression=int8",
    "fedavg:aggregation=median",
    "parameter-server:compression=sign",
    "all-reduce:compression=top-k:0.2",
    "all-reduce:compression=powersgd:1",
    "diloco:period=2",
]
PLAIN = [name for name in SYNCHRONOUS if not any(variant.startswith(f"{name}:") for variant in VARIANTS)]
MEASURED = ("samples", "epoch", "train_loss", "test_loss", "test_accuracy", "consensus", "personal_accuracy", "spread")


@pytest.fixture(autouse=True)
def examinations_are_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shared_profiling.STATELESS", ("federation",))


def assert_same_run(real: Path, simulated: Path) -> None:
    assert weights(real) == weights(simulated)
    assert not any(site["differences"] for site in states(real).values())
    for row, other in zip(RunFolder(real).read_history(), RunFolder(simulated).read_history(), strict=True):
        found, expected = ({key: one[key] for key in MEASURED if one.get(key) is not None} for one in (row, other))
        assert found == pytest.approx(expected, 1e-5)


def test_these_strategies_are_supported() -> None:
    federated = {name for name, kind in STRATEGIES.items() if kind.unit == "round"}
    averaging = {"all-reduce", "local-sgd", "post-local-sgd", "slow-momentum", "diloco", "demo", "sparse-loco"}
    assert set(supported()) == federated | averaging | {"parameter-server"}


@pytest.mark.fast_cases("fedavg")
@pytest.mark.parametrize("strategy", ["fedavg", "all-reduce", *PLAIN, *VARIANTS])
def test_synchronous_strategies(strategy: str, tmp_path: Path) -> None:
    specification = specified(strategy, 2)
    simulated = lab.train(specification, task=everything(), out=tmp_path / "simulated")
    real = Federation(tmp_path).train(specification)
    assert_same_run(real, simulated)
    if specification.strategy.servers:
        assert RunFolder(real).read_last_row()["bytes"] == RunFolder(simulated).read_last_row()["bytes"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedbuff", "fedasync", "parameter-server:consistency=async", "diloco"])
def test_a_replay_has_the_same_weights(strategy: str, tmp_path: Path) -> None:
    real = Federation(tmp_path).train(specified(strategy))
    shuffled = everything(train=dict(reversed(TRAIN.items())))
    assert weights(lab.replay(real, task=shuffled, out=tmp_path / "again")) == weights(real)


@pytest.mark.slow
def test_a_replay_needs_the_data_of_the_sites(tmp_path: Path) -> None:
    real = Federation(tmp_path).train(specified("fedavg", 1))
    with pytest.raises(UserError, match="a replay needs the data of all sites"):
        lab.replay(real, task=Task(model=network), out=tmp_path / "again")
    with pytest.raises(UserError, match="north had 22 samples, but custom/network gives it 8"):
        lab.replay(real, task=own("north"), out=tmp_path / "again")


class Unusual(nn.Module):
    """Only a trial on samples shows which buffer it changes, and which layer is the last."""

    def __init__(self) -> None:
        super().__init__()
        self.last, self.first, self.unused = nn.Linear(8, 3), nn.Linear(6, 8), nn.Linear(2, 2)
        self.register_buffer("mask", torch.tensor([0.0, 0.0, -torch.inf]).clamp(min=-1))
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.mean.lerp_(inputs.mean(0), 0.1)
        return self.last(nn.functional.dropout(self.first(inputs - self.mean), 0.2, self.training)) + self.mask


def plateau(optimizer: torch.optim.Optimizer) -> Any:
    return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)


ADAM = {"optimizer": lambda model: torch.optim.Adam(model.parameters(), 0.01)}
TASKS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "own-layers": ("fedper", {"model": Unusual}, {}),
    "own-optimizer": ("fedsgd", {"model": Unusual, **ADAM}, {}),
    "lora": ("fedavg", {}, {"lora": Lora(rank=2)}),
    "attack": ("fedavg", {}, {"faults": (FAULTS.parse("label-flip:clients=1"), FAULTS.parse("drop-out:0.3"))}),
    "bf16": ("all-reduce", {}, {"wire": "bf16"}),
    "every-2": ("local-sgd", {}, {"evaluate_every": 2}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", TASKS)
def test_tasks_and_options(case: str, tmp_path: Path) -> None:
    strategy, changes, options = TASKS[case]
    specification = specified(strategy, **options)
    simulated = lab.train(specification, task=everything(**changes), out=tmp_path / "simulated")
    assert_same_run(Federation(tmp_path).train(specification, partial(own, **changes)), simulated)


@pytest.mark.slow
def test_validation_at_the_sites_steers_the_run(tmp_path: Path) -> None:
    changes = {**ADAM, "scheduler": plateau, "scheduler_interval": "epoch"}
    specification = specified("fedavg", 4, keep="best")
    simulated = lab.train(specification, task=everything(validation=TEST, **changes), out=tmp_path / "simulated")
    real = Federation(tmp_path).train(specification, lambda name: own(name, validation=TEST[name], **changes))
    assert_same_run(real, simulated)
    assert RunFolder(real).read_run()["kept"] == RunFolder(simulated).read_run()["kept"]


@pytest.mark.slow
def test_sites_take_their_parts_of_one_dataset(tmp_path: Path) -> None:
    specification = specified("fedavg", partition=Partition.family.parse("dirichlet:5"), samples=20, batch_size=20)
    simulated = lab.train(specification, task=own("north"), out=tmp_path / "simulated")
    real = Federation(tmp_path).train(specification, lambda name: own("north"), part=True)
    assert_same_run(real, simulated)
    assert weights(lab.replay(real, task=own("north"), out=tmp_path / "again")) == weights(real)


@pytest.mark.slow
def test_a_site_takes_the_client_with_its_name(tmp_path: Path) -> None:
    simulated = lab.train(specified("fedavg"), task=everything(), out=tmp_path / "simulated")
    assert_same_run(Federation(tmp_path).train(specified("fedavg"), lambda name: everything()), simulated)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ditto", "local-sgd"])
def test_all_begin_with_the_weights_of_the_server(strategy: str, tmp_path: Path) -> None:
    models = {name: network() for name in NAMES}  # the server has that of the first site
    simulated = lab.train(specified(strategy), task=everything(model=models["north"]), out=tmp_path / "simulated")
    assert_same_run(
        Federation(tmp_path).train(specified(strategy), lambda name: own(name, model=models[name])), simulated
    )


def squared(outputs: Tensor, targets: Tensor) -> Tensor:
    return outputs.square().sum(1)


@pytest.mark.slow
def test_own_metrics_are_means_over_all_samples(tmp_path: Path) -> None:
    metrics = [Metric(name="size", of=squared, finish=lambda mean: mean**0.5, higher_is_better=False)]
    simulated = lab.train(specified("fedavg", 1), task=everything(metrics=metrics), out=tmp_path / "simulated")
    real = Federation(tmp_path).train(specified("fedavg", 1), partial(own, metrics=metrics))
    found, expected = (RunFolder(folder).read_last_row()["test_size"] for folder in (real, simulated))
    assert found == pytest.approx(expected)


@pytest.mark.slow
def test_each_site_gets_the_final_model_with_its_own_layers(tmp_path: Path) -> None:
    real = Federation(tmp_path).train(specified("fedper"))
    north, south = (weights(next((tmp_path / name).iterdir())) for name in ("north", "south"))
    assert north["0.weight"] == south["0.weight"] == weights(real)["0.weight"]
    assert north["3.weight"] != south["3.weight"]
    assert not list(tmp_path.glob("*/*/state-*"))


@pytest.mark.slow
def test_a_finished_run_cannot_grow_but_pretrained_draws_anew_as_in_a_simulation(tmp_path: Path) -> None:
    strategy, first = "fedavg:fraction=0.67", Federation(tmp_path / "first")
    first.train(specified(strategy))
    with pytest.raises(UserError, match=r"because the sites have agreed to its length.*--pretrained"):
        lab.train(specified(strategy, 4, cluster=PATIENT), task=Task(model=network), out=first.out)

    second = specified(strategy, pretrained=first.out)
    real = Federation(tmp_path / "second").train(second)
    assert RunFolder(real).read_run()["generation"] == 1
    assert_same_run(real, lab.train(second, task=everything(), out=tmp_path / "simulated"))
