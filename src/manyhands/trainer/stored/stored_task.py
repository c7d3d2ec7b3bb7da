"""Gives a stored run the samples and the weights with which it began. All else behaves as in a new run.

A run of today needs only what its ``run.json`` has chosen, such as the schema of its table. For a run of an earlier
release, the migration has also noted the ``earlier_rules`` on which its weights and checkpoints may depend.
"""

from dataclasses import replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from manyhands.tasks.names import is_table, names_data, parse_name
from manyhands.tasks.plugins import zoo
from manyhands.tasks.registry import load_task, recorded_task
from manyhands.tasks.samples.classes import as_given
from manyhands.tasks.samples.data import ClientDatasets, ItemStream, class_names
from manyhands.tasks.samples.schema import BY_PEOPLE, stored_schema
from manyhands.tasks.task import Guess, Metric, Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.stored.earlier_guesses import assigned_buffers, left_bytes_alone
from manyhands.updates.codes.eden import Eden
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import LOSS, primary_metric_of

STORED_TABLE = "manyhands.plugins.tabular.stored:stored_table"
WITH_STORED_TABLE = "manyhands.plugins.tabular.stored:with_stored_table"


# ---- before the task is profiled


def with_stored_defaults(specification: Specification, record: Json) -> Specification:
    """Return the specification with earlier defaults: those of eden, and of a table whose task has no data."""
    strategy = specification.strategy
    if "earlier_rules" in record and isinstance(strategy.compression, Eden):
        gathering = replace(strategy.compression, reduce="gather")
        if record["specification"]["strategy"].get("compression") == str(gathering):
            specification = replace(specification, strategy=replace(strategy, compression=gathering))
    if not (isinstance(specification.cluster, Sites) and is_table(specification.task)):
        return specification
    schema = stored_schema(record)
    return specification if schema and schema.format >= BY_PEOPLE else specification.resolved()


def load_as_stored(record: Json, specification: Specification, data_dir: Path | None) -> Task | None:
    """Load the task of a ``run.json`` as the run has read it; return None if it can be loaded as usual."""
    name = specification.task
    if isinstance(specification.cluster, Sites):  # its server reads no data
        return None
    if is_table(name):
        table: Task | None = resolve_name(STORED_TABLE)(record, name)
        return table
    if "accents" in record.get("earlier_rules", ()) and names_data(name):
        _, model, options = parse_name(name)
        if model in zoo().text_models and "join_accents" not in options:  # the characters are the model's outputs
            return replace(load_task(f"{name}{',' if options else ':'}join_accents=false", data_dir), name=name)
    return recorded_task(record, name, data_dir)


def as_stored(record: Json, specification: Specification, task: Task) -> Task:
    """Return the task with the samples and the first metric of a stored run."""
    rules = record.get("earlier_rules", ())
    if task.encoding and task.has_data:
        task = resolve_name(WITH_STORED_TABLE)(record, task)
    if "class numbers" in rules and "classes" in task.corrected:
        task = _with_own_class_numbers(task)
    if "first samples" in rules and task.has_data and not task.acting:
        task = _with_first_samples(task, specification.samples, specification.test_samples)
    return _with_stored_metric(task, record)


def _with_own_class_numbers(task: Task) -> Task:
    """Let each dataset number its classes by itself, and the training data name them."""
    parts = {"train": task.train, "validation": task.validation, "test": task.test}
    fields: dict[str, Any] = {name: as_given(part) for name, part in parts.items() if part is not None}
    if isinstance(task.classes, Guess):
        dataset = getattr(fields["train"], "dataset", None)
        if isinstance(dataset, ClientDatasets):  # they all had the same names
            dataset = getattr(dataset.clients[0].source, "dataset", None)
        fields["classes"] = Guess(class_names(dataset))
    return replace(task, **fields)


def _with_first_samples(task: Task, samples: int | None, test_samples: int | None) -> Task:
    """Take the first samples, however the data are sorted."""
    if samples:
        task = task.first(samples)
    if test_samples:
        task = task.first_tests(test_samples)
    if test_samples and isinstance(task.validation, ItemStream):
        task = replace(task, validation=task.validation.first(test_samples))
    return task


def _with_stored_metric(task: Task, record: Json) -> Task:
    """A run keeps its first metric and that one's direction, because its target and its best weights refer to them."""
    stored, options = primary_metric_of(record), record["specification"]
    selects = any(options.get(name) not in (None, 0, "last") for name in ("until", "patience", "keep"))
    if isinstance(task.metrics, Guess) and stored == LOSS and (selects or task.study_target is None):
        return replace(task, metrics=(LOSS,))
    if not (selects and isinstance(first := task.metrics[0], Metric) and first.name == stored.name):
        return task
    if first.higher_is_better == stored.higher_is_better:
        return task
    return replace(task, metrics=(replace(first, higher_is_better=stored.higher_is_better), *task.metrics[1:]))


# ---- after it is profiled


def with_stored_overrides(experiment: Experiment, record: Json) -> Experiment:
    """Return the experiment with the inputs, the vector of weights and the choices of a stored run."""
    rules, traits = record.get("earlier_rules", ()), traits_of(experiment.specification.strategy)
    overrides = ResumeOverrides(
        statistics=tuple(map(experiment.task.name_in_model, record.get("late_statistics", ()))),
        asked_kernels=record["specification"].get("kernels", ""),
        dense_evaluation=record.get("evaluations", {}).get("dense", False),
        untimed_kernels=record.get("kernels", {}).get("chosen") == "winograd",
        generation=record.get("generation", 0),
        scales_bytes=_earlier_scaling(experiment, record),
        one_block="one block" in rules and traits.shares_weights,
        linear_head="linear head" in rules and traits.needs_last_layer,
    )
    restored, buffers = experiment.with_overrides(overrides), record.get("model", {}).get("buffers")
    if not rules or buffers in (None, restored.layout.buffers):
        return restored
    assigned = tuple(assigned_buffers(experiment.architecture.meta_module))
    for earlier in (replace(overrides, statistics=assigned), replace(overrides, all_buffers=True)):
        if (candidate := experiment.with_overrides(earlier)).layout.buffers == buffers:
            return candidate
    return restored


def _earlier_scaling(experiment: Experiment, record: Json) -> bool | None:
    """Return whether the model got inputs of type uint8 as they were; None if that is as in a new run."""
    task, rules = experiment.task, record.get("earlier_rules", ())
    if not task.profile or task.scale_inputs is not None:
        return None
    today = task.profile.traits.scales_bytes
    if "guessed bytes" in rules and left_bytes_alone(task, experiment.architecture.meta_module) != today:
        return not today
    return False if today and "divided bytes" in rules else None
