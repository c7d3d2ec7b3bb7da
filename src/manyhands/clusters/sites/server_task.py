"""The task of a server, from the name or the object that its user has given to its experiment."""

from collections.abc import Callable

from manyhands.experiment.experiment import Experiment
from manyhands.experiment.specification import Specification
from manyhands.tasks.registry import outline_task
from manyhands.tasks.task import Task


def server_experiment(
    specification: Specification, task: Task | None, prepare: Callable[[Specification, Task], Experiment]
) -> Experiment:
    """``prepare`` makes it from a task, after all checks."""
    return prepare(specification, task or outline_task(specification.task))
