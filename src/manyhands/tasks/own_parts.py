"""The parts of a task in which you can have code."""

from typing import Any

from manyhands.tasks.samples.sources import Items, Source
from manyhands.tasks.task import Task
from manyhands.utils.user_code.own_code import is_of_package
from manyhands.utils.user_code.reachable import class_or_function_of, own_functions


def parts_with_code(task: Task) -> dict[str, Any]:
    """Return the functions and objects that a run of the task calls, by what messages call them."""
    parts: dict[str, Any] = {
        "the model": task.original_model,
        "the loss": task.loss,
        "the step": task.step,
        "the test step": task.test_step,
        "the update": task.update,
        "the optimizer": task.optimizer,
        "the scheduler": task.scheduler,
        "the augmentation": task.augmentation,
        "the environment": task.acting and task.acting.environment,
    }
    for metric in task.metrics:
        parts[f"the metric '{metric.name}'"] = metric
    return {name: part for name, part in (parts | data_with_code(task)).items() if part is not None}


def data_with_code(task: Task) -> dict[str, Any]:
    """Return those `parts_with_code` that read samples or join them to batches."""
    parts: dict[str, Any] = {}
    for name, source in sources_of(task).items():
        if isinstance(source, Items):
            parts[f"the {name} data"] = source.dataset
            parts[f"the {name} batches"] = source.collate
    return parts


def sources_of(task: Task) -> dict[str, Source]:
    """Return the training, validation and test data that a task has, by these words."""
    sources = {"training": task.train, "validation": task.validation, "test": task.test}
    return {name: source for name, source in sources.items() if source is not None}


def is_all_built_in(task: Task) -> bool:
    """Whether all code of a task belongs to this package, so that its name says what it does."""
    parts = parts_with_code(task).values()
    is_ours = all(is_of_package(class_or_function_of(part)) for part in parts)
    return is_ours and task.given_model is None and not own_functions(*parts)
