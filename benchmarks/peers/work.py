"""The work of every contender: the same models on the same random data, split evenly among the clients.

This file only needs NumPy, so that every contender's environment can import it.
"""

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np

CORES = 2
"""for every contender that can use several"""
CLASSES = 10
CHARACTERS, CONTEXT, WIDTH, HEADS, LAYERS = 65, 32, 32, 2, 2
"""of the GPT"""
WEIGHT_DECAY, OUTER_LR, OUTER_MOMENTUM = 0.01, 0.7, 0.9
"""of DiLoCo"""


@dataclass(frozen=True, kw_only=True)
class Work:
    """A task with one local epoch per round and no evaluation. FedAvg uses plain SGD, and DiLoCo uses AdamW."""

    method: Literal["fedavg", "diloco"] = "fedavg"
    parameters: int
    """that can be trained; a contender with another number has another model"""
    shape: tuple[int, ...]
    clients: int
    samples: int
    """per client"""
    cohort: int = 10
    """clients per round"""
    batch: int
    lr: float


WORKS = {
    "logistic": Work(parameters=7_850, shape=(784,), clients=1000, samples=60, batch=10, lr=0.03),
    "lenet5": Work(parameters=61_706, shape=(1, 28, 28), clients=100, samples=600, batch=32, lr=0.05),
    "resnet8": Work(parameters=78_042, shape=(3, 32, 32), clients=100, samples=64, batch=32, lr=0.05),
    "gpt": Work(
        method="diloco", parameters=29_920, shape=(CONTEXT,), clients=8, samples=160, cohort=8, batch=8, lr=1e-3
    ),
}


def save_data(work: Work, folder: Path) -> None:
    """Save random inputs and targets for all contenders, both [clients, samples, …]."""
    generator, size = np.random.default_rng(0), (work.clients, work.samples)
    if work.method == "diloco":
        texts = generator.integers(CHARACTERS, size=(*size, CONTEXT + 1))
        inputs, targets = texts[..., :-1], texts[..., 1:]
    else:
        inputs = generator.standard_normal((*size, *work.shape), np.float32)
        targets = generator.integers(CLASSES, size=size)
    np.save(folder / "inputs.npy", inputs)
    np.save(folder / "targets.npy", targets)


def load_data() -> tuple[np.ndarray, np.ndarray]:
    """Map the data into memory, so that processes share it."""
    folder = Path(os.environ["BENCHMARK_DATA"])
    return np.load(folder / "inputs.npy", mmap_mode="c"), np.load(folder / "targets.npy", mmap_mode="c")


def take_turns(train: Callable[[int], float]) -> None:
    """Read numbers of rounds from standard input, and answer each with the seconds that ``train`` returns for it."""
    for line in sys.stdin:
        print("SECONDS", train(int(line)), flush=True)
