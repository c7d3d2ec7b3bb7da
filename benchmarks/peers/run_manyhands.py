"""One long call of `manyhands.train`: python run_manyhands.py WORK [KERNELS [CLUSTER]]

The training knows nothing of the turns. The benchmark suspends it between them, and a thread watches its progress.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from manyhands import Callback, Specification, Task, train
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.strategies import DiLoCo, FedAvg, Single
from manyhands.tasks.next_token import next_character
from manyhands.tasks.partition import Groups
from manyhands.trainer.callback import RunProgress
from manyhands.utils.config.json_files import Json
from work import WEIGHT_DECAY, WORKS, Work, take_turns

ROUNDS = 100_000
"""of the whole training, which never ends during a benchmark"""
WARM_UP = 6
"""steps of one worker alone that the first turn has at least, because the kernels record an early step"""
PRECISION = 0.005
"""how late the end of a turn may be noticed, as a share of its length; looking more often would slow the training"""


class Stopwatch(Callback):
    """Times the rounds of a training that runs in another thread, and lets it start at the first turn."""

    def __init__(self, warm_up_rounds: int) -> None:
        self.may_start, self._has_started = threading.Event(), threading.Event()
        self._rounds, self._warm_up_rounds = 0, warm_up_rounds

    def on_train_begin(self, record: Json, progress: Callable[[], RunProgress]) -> None:
        self._progress = progress
        self._has_started.set()

    def turn(self, seconds: float) -> float:
        """The seconds per round, from now until the first round that ends after these seconds."""
        self.may_start.set()
        self._has_started.wait()
        begun, before = time.perf_counter(), self._rounds
        time.sleep(seconds)
        last = max(self._finished_rounds() + 1, self._warm_up_rounds)
        while (rounds := self._finished_rounds()) < last:
            time.sleep(PRECISION * (time.perf_counter() - begun))
        self._rounds = rounds
        return (time.perf_counter() - begun) / (rounds - before)

    def _finished_rounds(self) -> int:
        return int(self._progress().training * ROUNDS + 1e-6)


def make_task(work: Work, tested: int = 10) -> Task:
    inputs, targets = (torch.from_numpy(part).flatten(0, 1) for part in work.data())
    return Task(
        model=work.model.build,
        train=(inputs, targets),
        test=(inputs[:tested], targets[:tested]),
        loss=next_character if work.model.predicts_tokens else None,
        groups=np.arange(work.workers).repeat(work.samples),
    )


def specify(work: Work, kernels: str, cluster: str = "simulated") -> Specification:
    if work.method == "fedavg":
        length = {"rounds": ROUNDS, "evaluate_every": ROUNDS}
    else:
        epochs = ROUNDS * work.round_samples // work.samples
        length = {"epochs": epochs, "evaluate_every": epochs}
    strategies = {
        "single": Single(),
        "fedavg": FedAvg(fraction=work.cohort / work.workers),
        "diloco": DiLoCo(period=work.round_samples // work.batch),
    }
    return Specification(
        strategy=strategies[work.method],
        workers=work.workers,
        partition=Groups(),
        batch_size=work.batch,
        lr=work.lr,
        optimizer=AdamW(weight_decay=WEIGHT_DECAY) if work.model.has_texts else SGD(momentum=work.momentum),
        kernels=kernels,
        cluster=cluster,
        **length,
    )


def main(name: str, kernels: str = "auto", cluster: str = "simulated") -> None:
    work = WORKS[name]
    task, stopwatch = make_task(work), Stopwatch(WARM_UP if work.method == "single" else 1)
    threading.Thread(target=take_turns, args=(stopwatch.turn,), daemon=True).start()
    stopwatch.may_start.wait()  # a run may time its kernels at first, so the others must stand still
    folder = Path(os.environ["BENCHMARK_FOLDER"]) / kernels
    train(specify(work, kernels, cluster), task=task, out=folder, observer=stopwatch)


if __name__ == "__main__":
    main(*sys.argv[1:])
