"""What a run records of its data before it begins."""

from collections.abc import Callable
from typing import Any

from manyhands.tasks.partition import class_counts
from manyhands.tasks.samples.images import sample_images
from manyhands.trainer.experiment import Experiment
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import in_one_line

ALL_SAMPLES = "samples"
"""instead of classes, in ``partition.json`` of tasks that have none"""


def partition_json(experiment: Experiment) -> dict[str, Any]:
    """The content of ``partition.json``: which samples the workers have."""
    partition, task = experiment.specification.partition, experiment.task
    parts = experiment.split.train  # first, because the partition may read the labels
    targets, classes = task.labels(task.train), task.classes if task.known_labels(task.train) is not None else ()
    content: dict[str, Any] = {
        "partition": str(partition),
        "about": partition.about,
        "classes": list(classes) or [ALL_SAMPLES],
        "counts": class_counts(parts, targets.clip(0, max(0, len(classes) - 1)), max(1, len(classes))),
    }
    if experiment.specification.strategy.unit == "round":
        content["test_samples"] = [len(part) for part in experiment.split.test]
    if task.clients:
        content["clients"] = list(task.clients)
    if partition.skews:
        inputs = experiment.split.changed_task.train.in_memory.inputs
        content["sample_images"] = for_the_report("sample images", lambda: sample_images(inputs, targets, parts)) or []
    return content


def for_the_report[T](what: str, make: Callable[[], T]) -> T | None:
    """Something that only the report needs. If it cannot be made, a line says so, and the run goes on without it."""
    try:
        return make()
    except Exception as error:
        terminal.warn([f"the report will have no {what}: {in_one_line(error)}"])
        return None
