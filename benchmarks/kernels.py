"""Compare gradients from the package's own kernels with PyTorch's, on one thread and random samples.

Each case prints a JSON line: images per second of processor time with both, and how many times as fast the kernels are,
with minimum and maximum. Both compute in turns.

usage: python benchmarks/kernels.py [REPEATS] [MODEL:BATCH[:compiled] …]
       default: 15 repeats of the package's small models with batches of 10, 32 and 64

gpt and llama have 30,000 parameters here, and take texts of 32 tokens. With ``compiled``, ``torch.compile`` takes the
place of the native kernels; compiling is not timed.
"""

import json
import sys
import time
from functools import partial
from math import ceil
from statistics import median

import numpy as np
import torch

from manyhands.learner.learner import Learner
from manyhands.learner.loss import loss_of
from manyhands.learner.precision import Precision
from manyhands.plugins.kernels.learners import learner_for
from manyhands.plugins.zoo.models import SIMPLE, build
from manyhands.plugins.zoo.models.text import next_character
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task
from manyhands.utils.system.machine_memory import keep_freed_memory

SHAPES = {"niid-cnn": (3, 32, 32), "pfl-cnn": (3, 32, 32)}
"""CIFAR-10's for these models, MNIST's for the others"""
TEXT_MODELS, CONTEXT, TOKENS = ("gpt", "llama"), 32, 65
SAMPLES, BLOCK = 2000, 0.1
"""images, and seconds of gradients in a block"""


def make_task(model: str) -> Task:
    generator = torch.Generator().manual_seed(0)
    if model in TEXT_MODELS:
        text = torch.randint(TOKENS, (SAMPLES, CONTEXT + 1), generator=generator)
        data, small = (
            (text[:, :-1], text[:, 1:]),
            partial(build, model, (CONTEXT,), TOKENS, layers=2, heads=2, width=32),
        )
        return Task(model=small, train=data, test=data, loss=next_character)
    shape = SHAPES.get(model, (1, 28, 28))
    data = torch.randn(SAMPLES, *shape, generator=generator), torch.randint(10, (SAMPLES,), generator=generator)
    return Task(model=lambda: build(model, shape, 10), train=data, test=data)


def make_learner(task: Task, kernels: str, batch: int) -> Learner:
    precision, cpu = Precision(name="fp32", why=""), torch.device("cpu")
    return learner_for(kernels, task)(
        task, loss=loss_of(task), precision=precision, device=cpu, seed=0, micro_batch=batch
    )


def seconds(learner: Learner, size: int, steps: int) -> float:
    """Processor time of a gradient, the mean of some steps."""
    rng, start = np.random.default_rng(0), time.process_time()
    for number in range(steps):
        learner.gradient(learner.initial_weights, Batch(rng.integers(0, SAMPLES, size), number), 0)
    return (time.process_time() - start) / steps


def compare(case: str, repeats: int) -> None:
    model, batch, kernels = [*case.split(":"), "native"][:3]
    learners = [make_learner(make_task(model), name, int(batch)) for name in (kernels, "torch")]
    seconds(learners[0], int(batch), 1)  # this compiles
    steps = [ceil(BLOCK / max(seconds(learner, int(batch), 2) for _ in range(2))) for learner in learners]
    pairs = [
        [seconds(learner, int(batch), count) for learner, count in zip(learners, steps, strict=True)]
        for _ in range(repeats)
    ]
    gains = [torch_seconds / native for native, torch_seconds in pairs]
    result = {
        "benchmark": f"kernels: {model}, batches of {batch}",
        "kernels": kernels,
        "n": repeats,
        "images_per_second_native": round(int(batch) / median(native for native, _ in pairs)),
        "images_per_second_torch": round(int(batch) / median(other for _, other in pairs)),
        "times_as_fast": round(median(gains), 2),
        "least": round(min(gains), 2),
        "greatest": round(max(gains), 2),
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    keep_freed_memory()
    given = sys.argv[1:]
    count = int(given.pop(0)) if given and given[0].isdecimal() else 15
    for each in given or [f"{model}:{size}" for model in SIMPLE for size in (10, 32, 64)]:
        compare(each, count)
