"""The files beside ``model.safetensors`` with which a model can be used without its training data."""

from pathlib import Path
from typing import NotRequired, TypedDict

import torch

from manyhands.runs.folder import RunFolder
from manyhands.tasks.names import names_data
from manyhands.tasks.samples.classes import are_names
from manyhands.tasks.samples.labels import LabelCoding
from manyhands.tasks.samples.schema import SCHEMA, Schema
from manyhands.tasks.task import Samples, Task
from manyhands.utils.bounds import Count, Finite, Positive
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError

DESCRIPTION = "model.json"


class ImagesRecord(TypedDict):
    shape: list[Count]
    """channels, height and width"""
    mean: list[Finite] | None
    std: list[Positive] | None


class TableRecord(TypedDict):
    scaled: bool
    whole: bool
    """``scaled`` and ``whole`` are the fields of the task's `Encoding`"""
    target_shape: list[Count]
    """of one sample"""
    digest: NotRequired[str]
    """of the schema as it was saved"""


class CodingRecord(TypedDict):
    """The fields of a `LabelCoding`."""

    outputs: Count
    threshold: Finite | None
    no: Finite


class ModelDescription(TypedDict):
    """The content of ``model.json``."""

    task: str
    named: bool
    """whether that name has the model and its options, and not Python code"""
    classes: list[str]
    coding: NotRequired[CodingRecord]
    """how the outputs predict the classes, if the labels are not plain class numbers"""
    images: NotRequired[ImagesRecord]
    table: NotRequired[TableRecord]


def describe(task: Task) -> ModelDescription:
    description = ModelDescription(task=task.name, named=names_data(task.name), classes=list(task.classes))
    if coding := _coding_of(task):
        description["coding"] = CodingRecord(outputs=coding.outputs, threshold=coding.threshold, no=coding.no)
    samples = task.train if isinstance(task.train, Samples) else None
    if task.encoding:
        usual_shape = [] if task.classes else [1]
        shape = list(samples.targets.shape[1:]) if samples else usual_shape
        description["table"] = TableRecord(scaled=task.encoding.scaled, whole=task.encoding.whole, target_shape=shape)
        if task.schema:
            description["table"]["digest"] = Schema.from_json(task.schema.to_json()).digest
    elif samples and samples.inputs.dtype == torch.uint8 and samples.inputs.dim() == 4:
        mean, std = (None if values is None else list(map(float, values)) for values in (task.mean, task.std))
        description["images"] = ImagesRecord(shape=list(task.input_shape), mean=mean, std=std)
    return description


def _coding_of(task: Task) -> LabelCoding | None:
    """Return how the outputs predict the labels in the data; None if that is plain, or if the loss converts them."""
    return task.traits.coding if task.classes and task.traits and "pairs" not in task.corrected else None


def save_description(task: Task, folder: RunFolder) -> None:
    """Write the schema and the description, if the model depends on what is in the user's data."""
    if task.schema:
        folder.write_bytes(SCHEMA, task.schema.to_text().encode())
    has_class_names = are_names(task.classes) and not isinstance(task.train, Samples)  # their order may be the run's
    if task.schema or names_data(task.name) or has_class_names or _coding_of(task):
        folder.write_json(DESCRIPTION, describe(task))


def read_schema(folder: Path, table: TableRecord) -> Schema:
    """The schema beside a model. Raises UserError if an edit has changed what the model's inputs or outputs mean."""
    schema = Schema.read(file := folder / SCHEMA)
    if table.get("digest", schema.digest) != schema.digest:
        raise UserError(
            f"{file} does not have the columns, classes and scaling that this model was trained with: undo your "
            "changes, and edit a copy for the next training"
        )
    return schema


def read_description(folder: Path) -> ModelDescription | None:
    """None if the folder has none; raises UserError if it is damaged."""
    file = folder / DESCRIPTION
    description: ModelDescription | None = read_json(file, ModelDescription) if file.exists() else None
    return description
