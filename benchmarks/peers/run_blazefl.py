"""FedAvg in BlazeFL, with its pool of threads: python run_blazefl.py WORK

Its pool of processes starts again in each round. The threads gain most from a Python without the global lock.
"""

import sys
from collections.abc import Iterator
from timeit import timeit

import torch
from blazefl.contrib.fedavg import FedAvgBaseServerHandler, FedAvgThreadPoolClientTrainer
from blazefl.core import ModelSelector, PartitionedDataset
from torch import Generator, Tensor, nn
from torch.utils.data import TensorDataset

from torch_models import load_tensors, make_model
from work import CORES, WORKS, take_turns


class Models(ModelSelector):
    def select_model(self, model_name: str) -> nn.Module:
        return make_model(model_name)


class Batches:
    """Shuffles tensors in memory like the other contenders; a DataLoader takes longer than small models do."""

    def __init__(self, dataset: TensorDataset, size: int, generator: Generator) -> None:
        self.dataset, self.size, self.generator = dataset, size, generator

    def __iter__(self) -> Iterator[tuple[Tensor, ...]]:
        for chosen in torch.randperm(len(self.dataset), generator=self.generator).split(self.size):
            yield self.dataset[chosen]


class Clients(PartitionedDataset):
    def __init__(self) -> None:
        self.inputs, self.targets = load_tensors()

    def get_dataloader(self, type_: str, cid: int, batch_size: int, generator: Generator) -> Batches:
        return Batches(TensorDataset(self.inputs[cid], self.targets[cid]), batch_size, generator)


class Trainer(FedAvgThreadPoolClientTrainer):
    def progress_fn(self, it: list) -> list:
        """Without a progress bar."""
        return it


def main(name: str) -> None:
    torch.set_num_threads(1)
    work = WORKS[name]
    shared = {"model_selector": Models(), "model_name": name, "dataset": Clients(), "device": "cpu", "seed": 0}
    shared |= {"num_clients": work.clients, "batch_size": work.batch}
    server = FedAvgBaseServerHandler(global_round=sys.maxsize, sample_ratio=work.cohort / work.clients, **shared)
    trainer = Trainer(epochs=1, lr=work.lr, num_parallels=CORES, **shared)

    def one_round() -> None:
        trainer.local_process(server.downlink_package(), server.sample_clients())
        updated = [server.load(package) for package in trainer.uplink_package()]
        assert len(updated) == work.cohort
        assert updated[-1]

    take_turns(lambda rounds: timeit(one_round, number=rounds))


if __name__ == "__main__":
    main(sys.argv[1])
