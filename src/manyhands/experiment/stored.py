"""The experiment of a stored run, as it began."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import Subset

from manyhands.config.json_files import Json
from manyhands.config.own_code import file_of
from manyhands.experiment.beginning import Beginning
from manyhands.experiment.cluster import Sites
from manyhands.experiment.earlier_guesses import assigned_buffers, left_bytes_alone
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.revisions import (
    EQUAL_CLIENTS,
    IN_BLOCKS,
    OBSERVED_SCALING,
    REVISIONS,
    SYNCED_NORMS,
    TESTS_ALL_CLIENTS,
)
from manyhands.experiment.specification import Specification
from manyhands.experiment.stored_tables import stored_table
from manyhands.measures import headline_of
from manyhands.system import terminal
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Metric, Task


def task_as_begun(record: Json, specification: Specification, task: Task | None, data_dir: Path | None) -> Task | None:
    """The task with the samples and layers of a stored run, and the direction that it has assumed for its metric."""
    if task is None and not isinstance(specification.cluster, Sites):  # a server of sites reads no table
        task = stored_table(record, specification.task)
    count, selects = specification.test_samples, specification.may_stop_early or specification.keep == "best"
    may_differ = count or selects or not isinstance(specification.cluster, Sites)
    if task is None and may_differ and file_of(specification.task):
        task = load_task(specification.task, data_dir, augment=specification.augment)
    if task is None:
        return None
    began_with = (record.get("source") or {}).get("revisions", ())
    if SYNCED_NORMS not in began_with and not isinstance(specification.cluster, Sites):
        task = replace(task, syncs_norms=False)
    if EQUAL_CLIENTS not in began_with and task.inferred_clients:
        task = _with_clients_as_samples(task)
    took_first = TESTS_ALL_CLIENTS not in began_with
    if count and took_first and task.clients and task.test_groups is not None:
        task = replace(task, test=task.test.first(count), test_groups=task.test_groups[:count])
    (first, *others), stored = task.metrics, headline_of(record)
    has_selected = any(
        record["specification"].get(key) not in (None, 0, "last") for key in ("until", "patience", "keep")
    )
    if has_selected and isinstance(first, Metric) and not first.has_direction and first.name == stored.name:
        better = "higher" if stored.higher_is_better else "lower"
        terminal.warn([f"the run has assumed that a {better} '{first.name}' is better, which is not certain"])
        first = replace(first, higher_is_better=stored.higher_is_better, has_direction=True)
        task = replace(task, metrics=(first, *others))
    return task


def _with_clients_as_samples(task: Task) -> Task:
    fields: dict[str, Any] = {"clients": (), "notes": ()} if "train" in task.inferred_clients else {}
    for part in task.inferred_clients:
        source, groups = getattr(task, part), "groups" if part == "train" else f"{part}_groups"
        pairs: Any = [tuple(source.read(own, 0)) for own in np.split(np.arange(len(source)), len(task.clients))]
        fields |= {part: Subset(pairs, range(len(pairs))), groups: None}
    return replace(task, **fields)


def as_begun(record: Json, experiment: Experiment) -> Experiment:
    """The experiment with the blocks, the inputs and the vectors of weights that the run of this ``run.json`` has."""
    task, model = experiment.task, experiment.architecture.meta_module
    began_with = (record.get("source") or {}).get("revisions", ())

    def lacks(number: int) -> bool:
        return number not in began_with and REVISIONS[number].concerns(experiment.specification, task, model)

    has_guessed = "revisions" in (record.get("source") or {}) and lacks(OBSERVED_SCALING)
    beginning = Beginning(
        scales_bytes=left_bytes_alone(task, model) if has_guessed else None,
        statistics=tuple(record.get("late_statistics", ())),
    )
    experiment = replace(experiment, one_block=True) if lacks(IN_BLOCKS) else experiment
    begun = experiment.begun_with(beginning)
    buffers = record.get("model", {}).get("buffers")
    if buffers in (None, begun.layout.buffers):
        return begun
    earlier = replace(beginning, statistics=tuple(assigned_buffers(model))), replace(beginning, all_buffers=True)
    return next((one for one in map(experiment.begun_with, earlier) if one.layout.buffers == buffers), begun)
