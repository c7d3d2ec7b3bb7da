"""FedAvg and DiLoCo in the simulated cluster of manyhands, with default settings: python run_manyhands.py WORK"""

import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import numpy as np

from manyhands import Specification, Task, train
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.zoo.models import build
from manyhands.plugins.zoo.models.text import gpt, next_character
from manyhands.strategies import DiLoCo, FedAvg
from manyhands.tasks.partition import Groups
from torch_models import load_tensors
from work import CHARACTERS, CLASSES, CONTEXT, HEADS, LAYERS, WEIGHT_DECAY, WIDTH, WORKS, Work, take_turns

MODELS = {
    "logistic": partial(build, "logistic", WORKS["logistic"].shape, CLASSES),
    "lenet5": partial(build, "lenet5", WORKS["lenet5"].shape, CLASSES),
    "resnet8": partial(build, "resnet18", WORKS["resnet8"].shape, CLASSES, depths="1-1-1", width=16),
    "gpt": partial(gpt, CONTEXT, CHARACTERS, layers=LAYERS, heads=HEADS, width=WIDTH),
}


def make_task(name: str) -> Task:
    work = WORKS[name]
    assert sum(parameter.numel() for parameter in MODELS[name]().parameters()) == work.parameters
    inputs, targets = (part.flatten(0, 1) for part in load_tensors())
    return Task(
        model=MODELS[name],
        train=(inputs, targets),
        test=(inputs[:10], targets[:10]),
        loss=next_character if name == "gpt" else None,
        groups=np.arange(work.clients).repeat(work.samples),  # all contenders have the same clients
        name=f"random/{name}",
    )


def specify(work: Work, rounds: int) -> Specification:
    shared = partial(
        Specification,
        workers=work.clients,
        batch_size=work.batch,
        lr=work.lr,
        evaluate_every=rounds,
        partition=Groups(),
    )
    if work.method == "diloco":
        return shared(strategy=DiLoCo(), epochs=rounds, optimizer=AdamW(weight_decay=WEIGHT_DECAY))
    return shared(strategy=FedAvg(fraction=work.cohort / work.clients), rounds=rounds)


def run(task: Task, work: Work, rounds: int) -> float:
    """Seconds from the history's row for the untrained model to the last row, including the files of the run."""
    times = []
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "run"
        train(specify(work, rounds), task=task, out=out, observer=lambda _: times.append(time.perf_counter()))
    return times[-1] - times[0]


if __name__ == "__main__":
    take_turns(partial(run, make_task(sys.argv[1]), WORKS[sys.argv[1]]))
