"""Prepares new tables, images and texts as a model's training data were prepared."""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.plugins.tabular.encoding import aligned, inputs_of, targets_of
from manyhands.plugins.tabular.parts import TARGETS, check_options
from manyhands.plugins.tabular.reading.layout import UNNAMED
from manyhands.plugins.tabular.reading.readers import read_rows, rows_of_frame
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.totals import without_totals
from manyhands.plugins.tabular.reading.words import NO_NAME, places_among
from manyhands.plugins.tabular.table import SPELLING, read_as, several
from manyhands.plugins.zoo.datasets import hub, hub_images
from manyhands.plugins.zoo.datasets.fine_tuning import TEXTS, TextBatch, input_columns
from manyhands.plugins.zoo.datasets.folders import files_in
from manyhands.plugins.zoo.datasets.image_folder import images_among
from manyhands.plugins.zoo.datasets.image_table import FILES, paths_in
from manyhands.runs.model_description import TableRecord
from manyhands.tasks.names import parse_options
from manyhands.tasks.samples.frames import is_frame
from manyhands.tasks.samples.schema import Encoding, Schema
from manyhands.tasks.samples.spelling import listed, tidy
from manyhands.tasks.samples.suffixes import PLAIN
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

_ROWS, _ITEMS = 4096, 32
"""in a batch: of a table, and of images or texts"""


@dataclass(frozen=True, eq=False)
class NewData:
    """Samples, of which any number can have a target."""

    rows: Rows
    """what a file of predictions repeats: the cells of a table, or the paths of images"""
    batches: Iterable[Tensor | Mapping[str, Tensor]]
    targets: NDArray[Any]
    labelled: NDArray[np.bool_]


def of_table(data: Any, schema: Schema, record: TableRecord, trained: Mapping[str, str]) -> NewData:
    """From a DataFrame, or from a path, which can have options: ``new.csv:decimal=comma``.

    ``trained`` has the options of the task. At a site, they can name missing cells that the schema does not have.
    """
    schema = replace(schema, missing=(*schema.missing, *several(trained, "na")))
    is_numbered = all(re.fullmatch(rf"{UNNAMED}\d+", column.name) for column in schema.inputs)
    rows, options = _rows(data, {"header": "false" if is_numbered else "true"})
    if is_numbered and not rows.has_header and schema.inputs[0].name in (rows.text(one, 0) for one in rows.columns):
        rows, options = _rows(data, {"header": "true"})
    table = aligned(rows if is_frame(data) else without_totals(rows), schema, options)
    places = np.arange(len(table.rows))
    inputs = inputs_of(table, schema, places, Encoding(scaled=record["scaled"], whole=record["whole"]))
    batches = torch.split(torch.from_numpy(inputs), _ROWS)
    if not table.rows.find([schema.target.name]) or np.prod(record["target_shape"]) != 1:
        return NewData(table.rows, batches, places, np.zeros(len(places), bool))
    targets, labelled = targets_of(table, schema, places)
    return NewData(table.rows, batches, targets.reshape(-1, *record["target_shape"]), labelled)


def of_texts(data: Any, collate: TextBatch, classes: Sequence[str], options: Mapping[str, str]) -> NewData:
    """From a table with the columns that the ``options`` of a task name."""
    rows, given = _rows(data, {"header": "true"})[0], options.get("inputs", "")
    columns = [rows.texts(column) for column in input_columns(rows, given, TEXTS)]
    items = [{"inputs": texts, "labels": 0} for texts in zip(*columns, strict=True)]
    batches = ({key: value for key, value in collate(batch).items() if key != "labels"} for batch in _in_batches(items))
    return NewData(rows, batches, *_classes(rows.file, _labels(rows, options), classes))


def of_images(
    data: Any, prepare: Callable[[list[Any]], Tensor], classes: Sequence[str], options: Mapping[str, str]
) -> NewData:
    """From one image or a folder. A folder around an image, or a ``metadata.csv``, can state its class."""
    if not isinstance(data, str | Path) or not os.path.exists(path := Path(data).expanduser()):
        raise UserError(f"this model takes images, but there is no folder {data!s:.100}")
    hub.library()
    folder, files = (path, files_in(path)) if path.is_dir() else (path.parent, [Path(path.name)])
    if not (images := images_among(folder, files)):
        raise UserError(f"this model takes images, but there are none in {path}")
    labels = dict(zip(images, _by_folder(images, classes), strict=True))
    for file in files:
        if file.stem.lower() == "metadata" and file.suffix.lower() in PLAIN:
            described = read_rows(folder / file)
            if column := described.find(FILES):
                stated = zip(paths_in(described, column), _labels(described, options), strict=True)
                labels |= {file.parent / image: label for image, label in stated if label}
    names = [labels[image] for image in images]
    columns = {"file": [os.fsencode(image.as_posix()).decode(errors="replace") for image in images]}
    columns |= {"label": names} if any(names) else {}
    cells = {name: pa.chunked_array([texts]) for name, texts in columns.items()}
    batches = map(prepare, _decoded([folder / image for image in images]))
    return NewData(
        Rows(file=path, columns=cells, lines=np.arange(len(images))), batches, *_classes(path, names, classes)
    )


def _rows(data: Any, defaults: Mapping[str, str]) -> tuple[Rows, dict[str, str]]:
    if is_frame(data):
        return rows_of_frame(data, "the DataFrame"), {}
    if not isinstance(data, str | Path):
        raise UserError(f"this model takes a DataFrame or the path of a table, not {type(data).__name__}")
    name, rest = str(data), ""
    if not os.path.exists(data) and (with_options := re.fullmatch(r"(.+?):(\w+=.*)", name, re.DOTALL)):
        name, rest = with_options.groups()
    options = {**defaults, **parse_options(rest, name)}
    check_options(name, options, SPELLING, kind="table")
    return read_as(Path(name).expanduser(), options), options


def _in_batches(items: list[Any]) -> list[list[Any]]:
    return [items[start : start + _ITEMS] for start in range(0, len(items), _ITEMS)]


def _decoded(files: list[Path]) -> Iterable[list[Any]]:
    """Batches of images of Pillow, with 8 bits."""

    def decode(file: Path) -> tuple[str, Any]:
        return hub_images.decode({"path": os.path.abspath(file), "bytes": None})

    white = 0
    for some in _in_batches(files):
        images = list(map(decode, some))
        if not white and any(hub_images.is_deep(image) for _, image in images):
            white = hub_images.white_of(decode(file)[1] for file in files)
            warn([f"white is {white:,} in these images with 16 bits: check that it was so in the training images"])
        yield [hub_images.eight_bits(*one, white) for one in images]


def _by_folder(images: Sequence[Path], classes: Sequence[str]) -> list[str]:
    """For each image, its folder at the level that is most often called like a class; empty if none is."""
    levels = [
        [tidy(image.parts[level]) if level < len(image.parts) - 1 else "" for image in images]
        for level in range(max(len(image.parts) for image in images) - 1)
    ]
    none = [""] * len(images)
    return max([none, *reversed(levels)], key=lambda names: sum(place >= 0 for place in places_among(classes, names)))


def _labels(rows: Rows, options: Mapping[str, str]) -> list[str]:
    column = rows.find([options["targets"]] if "targets" in options else TARGETS)
    return list(map(tidy, rows.texts(column))) if column else [""] * len(rows)


def _classes(source: Path, names: Sequence[str], classes: Sequence[str]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """The number of each class, and which samples have one."""
    places = np.array(places_among(classes, names), np.int64)
    if unknown := {names[row] for row in np.flatnonzero(places < 0).tolist() if names[row].lower() not in NO_NAME}:
        warn(
            [f"{source}: the model has no class {listed(sorted(unknown))}, so these samples do not count in the score"]
        )
    return places, places >= 0
