"""PFLlib's leaderboard: FedPer, FedRep and Ditto on Fashion-MNIST, with two classes per client.

    manyhands reproduce pfllib-fashion

This is the column FMNIST under "pathological label skew". The settings are those of the leaderboard and the defaults
of PFLlib's code:

- All 70,000 images go to 20 clients. Four clients share the classes 0 and 1, the next four 2 and 3, and so on.
- Of each class, three clients get 175 to 1,749 images, and the fourth gets the rest.
- Each client trains on 75 % of its images, and tests its own model on the others. All seeds use the same split.
- In each round, all clients train for one epoch, with full batches of 10 and plain SGD with a rate of 0.005.
- FedPer and FedRep keep the last layer. FedRep first trains it for one epoch.

The result is the accuracy over all test images in the best round. PFLlib trains for 2,000 rounds, which takes days on
a CPU. We stop after `ROUNDS` rounds, so our result is a lower bound for that of a full run. Use ``--rounds`` for more.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import RunView, Simulated, Specification, Task, load_task
from manyhands.optim.optimizers import SGD
from manyhands.strategies import Ditto, FedPer, FedRep
from manyhands.studies.reproduction import Published

ROUNDS = 2
CLIENTS = 20
SEEDS = (0, 1, 2)
NAME = f"PFLlib: personalised methods, first {ROUNDS} of 2,000 rounds"
PUBLISHED = Published(
    source="Zhang et al., PFLlib, the leaderboard in docs/benchmark.html; best of 2,000 rounds, mean of three trials",
    url="https://github.com/TsingZ0/PFLlib",
    numbers={"FedPer": 99.47, "FedRep": 99.56, "Ditto": 99.44},
    unit="%",
    takes="9 min",
    reason=f"These numbers are not comparable: ours are from {ROUNDS} rounds, and theirs from 2,000. With equal "
    "settings, the methods give the weights of PFLlib's own code; `benchmarks/pfllib.py` shows that.",
    not_comparable=f"We compare the best of {ROUNDS} rounds with their best of 2,000. All three accuracies are still "
    "rising. After 10 rounds, FedPer has 98.88 %.",
    note="Two classes are easy to tell apart, so these numbers cannot rank the methods.",
    chosen=f"We stop after {ROUNDS} rounds to save time. The leaderboard does not give Ditto's pull, and PFLlib's "
    "default of 0 would mean training alone. We use 0.1, without tuning.",
)
STRATEGIES = {"FedPer": FedPer(), "FedRep": FedRep(head_epochs=1), "Ditto": Ditto(pull=0.1)}


def network() -> nn.Module:
    """The CNN of McMahan et al. without padding."""
    features = [nn.Conv2d(1, 32, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Conv2d(32, 64, 5), nn.MaxPool2d(2), nn.ReLU()]
    return nn.Sequential(*features, nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, 10))


def client_indices(targets: Tensor) -> list[np.ndarray]:
    """The positions of each client's images, in random order."""
    rng = np.random.RandomState(1)  # PFLlib's generator and seed
    owners = np.empty(len(targets), np.int64)
    for label in range(10):
        places = np.flatnonzero(targets.numpy() == label)
        cuts = rng.randint(175, 1750, 3).cumsum()
        for client, part in enumerate(np.split(places, cuts), start=label // 2 * 4):
            owners[part] = client
    return [rng.permutation(np.flatnonzero(owners == client)) for client in range(CLIENTS)]


def two_classes() -> Task:
    """Fashion-MNIST with training and test images for each client, and pixels between -1 and 1."""
    fashion = load_task("fashion-mnist/cnn")
    images = torch.cat([fashion.train.inputs, fashion.test.inputs])
    targets = torch.cat([fashion.train.targets, fashion.test.targets])
    train, test = [], []
    for indices in client_indices(targets):
        training, testing = np.split(indices, [len(indices) * 3 // 4])
        train.append((images[training], targets[training]))
        test.append((images[testing], targets[testing]))
    return Task(model=network, train=train, test=test, mean=(0.5,), std=(0.5,), name="two-class-fashion/cnn")


def specifications() -> list[Specification]:
    return [
        Specification(
            task=f"{__file__}:two_classes",
            strategy=strategy,
            cluster=Simulated(),
            workers=CLIENTS,
            partition="groups",
            rounds=ROUNDS,
            batch_size=10,
            drop_last=True,
            lr=0.005,
            optimizer=SGD(),
            seed=seed,
        )
        for seed in SEEDS
        for strategy in STRATEGIES.values()
    ]


def best_accuracy(run: RunView) -> float:
    """The accuracy of the clients' own models in the best round, in percent."""
    return 100 * max(row["test_accuracy"] for row in run.history)


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    return {
        name: [best_accuracy(run) for run in runs if run.specification["strategy"]["name"] == strategy.name]
        for name, strategy in STRATEGIES.items()
    }
