"""The accuracy of federated averaging by round, against a log whose settings are all known.

    manyhands reproduce fedlab-curve

A notebook of FedLab stores its code together with its output. It trains the 2NN of McMahan et al. 2017 on MNIST, with
torch's default initialisation and pixels between 0 and 1. There are 100 clients with 600 random samples each, and half
of them take part in a round. Each trains for five epochs, with batches of 100 and plain SGD at a rate of 0.05.
"""

from collections.abc import Mapping, Sequence

from manyhands import RunView, Specification
from manyhands.strategies import FedAvg
from manyhands.studies.reproduction import Published

NAME = "FedLab: accuracy of FedAvg by round, on MNIST"
ACCURACIES = {10: 87.64, 20: 90.57, 30: 91.64, 100: 95.14}
"""by round"""
PUBLISHED = Published(
    source="Zeng et al. 2023, FedLab: A Flexible Federated Learning Framework; the output in "
    "tutorials/readme_exp.ipynb, one seed",
    url="https://github.com/SMILELab-FL/FedLab",
    numbers={f"round {number}": accuracy for number, accuracy in ACCURACIES.items()},
    unit="%",
    takes="10 min",
    note="All settings are known. Only the random numbers differ.",
)


def specifications() -> list[Specification]:
    return [
        Specification(
            task="mnist/mlp:normalise=false",
            strategy=FedAvg(fraction=0.5, local_epochs=5),
            workers=100,
            rounds=max(ACCURACIES),
            evaluate_every=10,
            batch_size=100,
            lr=0.05,
        )
    ]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    rows = [row for run in runs for row in run.history]
    return {
        f"round {number}": [100 * row["test_accuracy"] for row in rows if row["round"] == number]
        for number in ACCURACIES
    }
