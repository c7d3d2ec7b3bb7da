"""Settings shared by the studies of NIID-Bench.

They are those of Li, Diao, Chen and He 2022, Federated Learning on Non-IID Data Silos: An Experimental Study, ICDE,
https://arxiv.org/abs/2102.02079, and its code, https://github.com/Xtra-Computing/NIID-Bench:

- 10 parties, all of which take part. Dirichlet(0.5) distributes each label. No party has fewer than 10 samples.
- 10 local epochs with batches of 64. SGD with rate 0.01, momentum 0.9 (reset in each round) and weight decay 1e-5.
- A network with two convolutions and three dense layers. Pixels are between 0 and 1, not normalised.

Two details are not in the paper and follow its code. A party that already has an equal share of all samples gets none
of the remaining labels (``balanced``). Images of CIFAR-10 are padded by reflection, cropped and flipped at random.

Two details differ. If a party is too small, NIID-Bench draws a new partition; we move samples from the largest party.
And its SCAFFOLD adds the correction after the momentum and gives all control variates the same weight; ours corrects
the gradient and weights them by samples.

Each study uses the seeds 0, 1 and 2, which change the partition, the initial weights and the order of samples, like the
paper's three trials.
"""

from collections.abc import Mapping, Sequence

from manyhands import RunView, Simulated, Specification
from manyhands.optim.optimizers import SGD
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import Dirichlet

SEEDS = (0, 1, 2)
MODEL = "niid-cnn:normalise=false"
METHODS = {"fedavg": "FedAvg", "fedprox": "FedProx", "scaffold": "SCAFFOLD", "fednova": "FedNova"}


def specifications(task: str, *, mu: float) -> list[Specification]:
    """All four methods with each seed on one task. ``mu`` is the weight of FedProx's proximal term."""
    methods = ("fedavg", f"fedprox:mu={mu}", "scaffold:aggregation=mean", "fednova")  # all weight by samples
    return [
        Specification(
            task=task,
            strategy=parse_strategy(f"{method}{',' if ':' in method else ':'}local_epochs=10"),
            cluster=Simulated(),
            workers=10,
            rounds=50,
            batch_size=64,
            lr=0.01,
            optimizer=SGD(momentum=0.9, weight_decay=1e-5),
            partition=Dirichlet(0.5, least=10, balanced=True),
            seed=seed,
        )
        for seed in SEEDS
        for method in methods
    ]


def accuracies(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    """The accuracy after the last round, in percent, for each method."""
    return {
        name: [
            100 * run.history[-1]["test_accuracy"] for run in runs if run.specification["strategy"]["name"] == method
        ]
        for method, name in METHODS.items()
    }
