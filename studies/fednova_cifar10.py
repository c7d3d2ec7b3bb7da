"""FedNova against FedAvg with VGG-11 on CIFAR-10, where clients take very different numbers of steps.

    manyhands reproduce fednova-cifar10

This repeats the rows of the paper's table 1 with two local epochs. The settings are those of the authors' code,
https://github.com/JYWa/FedNova, and of the rerun in Flower's baselines: 16 clients with Dirichlet(0.1), 100 rounds,
batches of 32, and a learning rate that falls to a tenth after 50 and after 75 rounds.

Three details differ. The authors use one partition for all seeds, and divide the pixels by 0.20 instead of 0.25. With a
proximal term, their code takes the mean number of steps for τ_eff; we keep the definition of the paper.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from torch import nn

from manyhands import RunView, Specification, Task, load_task
from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import Step
from manyhands.strategies import parse_strategy
from manyhands.studies.reproduction import Published
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.partition import Dirichlet

NAME = "FedNova, table 1: VGG-11 on CIFAR-10"
PUBLISHED = Published(
    source="Wang et al. 2020, Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization, "
    "table 1",
    url="https://arxiv.org/abs/2007.07481",
    numbers={
        "FedAvg, plain": 60.68,
        "FedNova, plain": 66.31,
        "FedAvg, momentum": 65.26,
        "FedNova, momentum": 73.32,
        "FedAvg, proximal": 60.44,
        "FedNova, proximal": 69.92,
    },
    unit="%",
    takes="weeks",
    reason="This needs a GPU: each of the 18 runs trains on 10 million images.",
    note="fednova-small is a version for two cores.",
)
SEEDS = (0, 1, 2)
METHODS = [
    *(
        (f"{name}:local_epochs=2", lr, momentum)
        for lr, momentum in ((0.05, 0.0), (0.02, 0.9))
        for name in ("fedavg", "fednova")
    ),
    *((f"{name}:local_epochs=2,mu=0.005", 0.05, 0.0) for name in ("fedprox", "fednova")),
]
"""strategy, learning rate and momentum"""


def vgg11() -> nn.Sequential:
    """Without batch norm: 9,750,922 parameters."""
    model, channels = nn.Sequential(), 3
    for block in ([64], [128], [256, 256], [512, 512], [512, 512]):
        for width in block:
            convolution, channels = nn.Conv2d(channels, width, 3, padding=1), width
            nn.init.kaiming_normal_(convolution.weight, mode="fan_out")
            nn.init.zeros_(convolution.bias)
            model.extend([convolution, nn.ReLU()])
        model.append(nn.MaxPool2d(2))
    model.append(nn.Flatten())
    for _ in range(2):
        model.extend([Dropout(0.5), nn.Linear(512, 512), nn.ReLU()])
    return model.append(nn.Linear(512, 10))


def cifar10() -> Task:
    return replace(load_task("cifar10/logistic", augment=True), model=vgg11)


def specifications() -> list[Specification]:
    return [
        Specification(
            task=f"{__file__}:cifar10",
            strategy=parse_strategy(strategy),
            workers=16,
            rounds=100,
            evaluate_every=10,
            batch_size=32,
            lr=lr,
            schedule=Step((0.5, 0.75)),
            optimizer=SGD(momentum=momentum, weight_decay=1e-4),
            partition=Dirichlet(0.1, least=10, balanced=True),
            augment=True,
            seed=seed,
        )
        for seed in SEEDS
        for strategy, lr, momentum in METHODS
    ]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    found: dict[str, list[float]] = {name: [] for name in PUBLISHED.numbers}
    for run in runs:
        pull, momentum = run.specification["strategy"].get("mu"), run.specification["optimizer"]["momentum"]
        method = "FedNova" if run.strategy == "fednova" else "FedAvg"
        solver = "proximal" if pull else "momentum" if momentum else "plain"
        found[f"{method}, {solver}"].append(100 * run.history[-1]["test_accuracy"])
    return found
