"""FedAvg in pfl's simulation, with one process per core: torchrun --standalone --nproc-per-node=2 run_pfl.py WORK"""

import os
import sys
import time
from contextlib import redirect_stdout
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByUser
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn

from manyhands.utils.machine.machine_memory import keep_freed_memory
from work import WORKS, Work, take_turns


class Network(nn.Module):
    """Adds the methods that pfl expects from a model."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Tensor) -> Tensor:
        return self.model(inputs)

    def loss(self, inputs: Tensor, targets: Tensor, eval: bool = False) -> Tensor:
        self.train(not eval)
        return F.cross_entropy(self(inputs), targets)

    def metrics(self, inputs: Tensor, targets: Tensor, eval: bool = True) -> dict[str, object]:
        return {}


class Clock(TrainingProcessCallback):
    """Records the wall-clock time after each round, and ends the training when a turn is over."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.times = seconds, list[float]()

    def after_central_iteration(
        self, aggregate_metrics: Metrics, model: PyTorchModel, *, central_iteration: int
    ) -> tuple[bool, Metrics]:
        self.times.append(time.perf_counter())
        return agree(self.times[-1] - self.times[0]) > self.seconds, Metrics()


def agree(seconds: float = 0.0) -> float:
    """The seconds that the first process has given."""
    shared = torch.tensor(seconds)
    dist.broadcast(shared, 0)
    return float(shared)


def train_for(work: Work, inputs: Tensor, targets: Tensor, seconds: float, most_rounds: int = 10**9) -> list[float]:
    """The times at which the rounds of a new training have ended."""

    def make_dataset(client: int) -> Dataset:
        order = torch.randperm(work.samples)  # pfl does not shuffle a client's samples
        return Dataset(raw_data=(inputs[client][order], targets[client][order]), user_id=str(client))

    torch.manual_seed(0)
    np.random.seed(0)
    data = FederatedDataset(make_dataset, get_user_sampler("random", list(range(work.workers))))
    network, clock = Network(work.model.build()), Clock(seconds)
    model = PyTorchModel(
        model=network,
        local_optimizer_create=torch.optim.SGD,
        central_optimizer=torch.optim.SGD(network.parameters(), 1.0),
    )
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):  # it prints the metrics of each round
        FederatedAveraging().run(
            algorithm_params=NNAlgorithmParams(
                central_num_iterations=most_rounds,
                evaluation_frequency=10**9,
                train_cohort_size=work.cohort,
                val_cohort_size=0,
            ),
            backend=SimulatedBackend(training_data=data, val_data=data, postprocessors=[WeightByUser()]),
            model=model,
            model_train_params=NNTrainHyperParams(
                local_learning_rate=work.lr, local_num_epochs=1, local_batch_size=work.batch
            ),
            model_eval_params=NNEvalHyperParams(local_batch_size=work.samples),
            callbacks=[clock],
        )
    return clock.times


def main(name: str) -> None:
    """The first process takes the turns, and tells the others when each begins."""
    torch.set_num_threads(1)
    keep_freed_memory()
    work = WORKS[name]
    train = partial(train_for, work, *map(torch.from_numpy, work.data()))

    def seconds_per_round(seconds: float) -> float:
        times = train(agree(seconds))
        return (times[-1] - times[0]) / (len(times) - 1)  # without the first round, in which pfl evaluates

    train(0.0, most_rounds=1)  # pfl connects the processes
    if dist.get_rank() == 0:
        take_turns(seconds_per_round)
    else:
        while True:
            train(agree())


if __name__ == "__main__":
    main(sys.argv[1])
