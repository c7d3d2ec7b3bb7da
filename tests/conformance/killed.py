"""Trainings that are killed at a file operation, as `kill -9` does."""

import os
import signal
import sys
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from table import Run, specify, task_of
from toys import Dropped

from manyhands import lab
from manyhands.strategies import parse_strategy
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.utils.pytorch.forks import fork

OPERATIONS = ("open", "os.mkdir", "os.rename", "os.remove", "os.rmdir")


def small(variant: str) -> tuple[Specification, Task]:
    """A short run with everything that has a state."""
    length: dict[str, Any] = {"rounds": 3} if parse_strategy(variant).unit == "round" else {"epochs": 3}
    return specify(variant, 3, batch_size=20, **length), task_of(variant, Dropped, 120)


def train(specification: Specification, task: Task, folder: Path, deadly: int | None = None) -> int | None:
    """Train in a new process, which dies at this file operation; the number of operations, or None if it has died."""
    process, pipe = fork(_train, specification, task, folder, deadly, others=())
    try:
        count: int = pipe.recv()
        return count
    except EOFError:
        return None
    finally:
        process.join()


def _train(pipe: Connection, specification: Specification, task: Task, folder: Path, deadly: int | None) -> None:
    count = 0

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal count
        if event in OPERATIONS and str(arguments[0]).startswith(str(folder)):
            count += 1
            if count == deadly:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(note)
    lab.train(specification, task=task, out=folder)
    pipe.send(count)


def differences(one: Path, other: Path) -> list[str]:
    """The results that differ."""
    before, after = Run(one).files(), Run(other).files()
    return [name for name in before | after if before.get(name) != after.get(name)]
