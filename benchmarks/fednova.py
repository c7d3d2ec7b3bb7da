"""Our FedNova and FedAvg compared with the optimizers of FedNova's authors, on the same batches.

    git clone https://github.com/JYWa/FedNova FOLDER
    python benchmarks/fednova.py FOLDER

The settings are those of ``manyhands reproduce fednova-small``, but with two rounds and without augmentation. For each
method, the script prints the distance from their float64 weights, divided by how far training moved those weights.
It also runs their optimizer in float32, to show the size of rounding errors.

The script runs their clients as threads on the CPU. It replaces ``Tensor.set_`` with a copy, because their averaging
would not change the parameters in current versions of torch.
"""

import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from manyhands import Specification, StartingPoint, train

ROUNDS = 2


class AllReduce:
    """``torch.distributed.all_reduce`` for threads: the sum, in place."""

    def __init__(self, threads: int) -> None:
        self.barrier = threading.Barrier(threads)
        self.parts: dict[int, Tensor] = {}

    def __call__(self, tensor: Tensor, op: Any = None) -> None:
        self.parts[threading.get_ident()] = tensor.double().clone()
        self.barrier.wait()
        tensor.copy_(torch.stack(list(self.parts.values())).sum(0))
        self.barrier.wait()


def theirs(specification: Specification, dtype: torch.dtype) -> Tensor:
    """The final weights of the loop in their ``train_LocalSGD.py``."""
    start, optimizers = StartingPoint(specification), import_module("distoptim")
    kind = optimizers.FedNova if specification.strategy.name == "fednova" else optimizers.FedProx
    strategy, sgd = vars(specification.strategy), vars(specification.chosen_optimizer)
    options = {"gmf": 0, "mu": strategy.get("mu", 0), "momentum": sgd["momentum"], "weight_decay": sgd["weight_decay"]}
    epochs = range(strategy["local_epochs"])
    batches = [
        [[batch for _ in epochs for batch in start.one_pass(rank)] for _ in range(ROUNDS)]
        for rank in range(start.workers)
    ]

    def client(rank: int) -> Tensor:
        model = deepcopy(start.model).to(dtype, memory_format=torch.contiguous_format)
        optimizer = kind(model.parameters(), lr=start.lr(0), ratio=start.samples[rank] / sum(start.samples), **options)
        for number, of_round in enumerate(batches[rank]):
            optimizer.param_groups[0]["lr"] = start.lr(number)
            for inputs, targets in of_round:
                F.cross_entropy(model(inputs.to(dtype)), targets).backward()
                optimizer.step()
                optimizer.zero_grad()
            optimizer.average()
        return parameters_to_vector(model.parameters()).detach()

    with (
        patch("torch.distributed.all_reduce", AllReduce(start.workers)),
        patch.object(Tensor, "cuda", lambda tensor: tensor),
        patch.object(Tensor, "set_", Tensor.copy_),
        ThreadPoolExecutor(start.workers) as threads,
    ):
        return next(threads.map(client, range(start.workers)))


def ours(specification: Specification, names: list[str]) -> Tensor:
    with TemporaryDirectory() as folder:
        weights = load_file(train(specification, out=Path(folder, "run"), quiet=True) / "model.safetensors")
    return torch.cat([weights[name].flatten() for name in names])


def main() -> None:
    sys.path += [sys.argv[1], str(Path(__file__).parents[1] / "studies")]
    warnings.filterwarnings("ignore", "This overload of add")
    print("| strategy | momentum | ours | their float32 | their FedAvg or FedProx |\n|---|---|---|---|---|")
    for given in import_module("fednova_small").specifications():
        if given.seed == 0:
            specification = replace(given, rounds=ROUNDS, evaluate_every=ROUNDS, augment=False, precision="fp32")
            model, exact = StartingPoint(specification).model, theirs(specification, torch.float64)
            initial = {name: one.detach().flatten() for name, one in model.named_parameters()}
            if specification.strategy.name != "fednova":
                before = exact
            found = ours(specification, list(initial)), theirs(specification, torch.float32), before
            moved = (exact - torch.cat(list(initial.values()))).norm()
            gaps = " | ".join(f"{(weights - exact).norm() / moved:.2%}" for weights in found)
            print(f"| `{specification.strategy}` | {specification.optimizer.momentum} | {gaps} |", flush=True)


if __name__ == "__main__":
    main()
