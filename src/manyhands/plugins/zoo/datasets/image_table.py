"""Lists a folder of images whose classes are in files called ``metadata.csv`` or ``metadata.jsonl``."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands.plugins.tabular.parts import TARGETS, part_named
from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.tabular.reading.rows import Rows, names_in, where
from manyhands.plugins.tabular.reading.words import is_number
from manyhands.plugins.zoo.datasets.folders import Columns, in_order
from manyhands.tasks.samples.spelling import tidy
from manyhands.tasks.samples.suffixes import PLAIN
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

FILES = ("file_name", "filename", "image_file_name", "img_file_name", "file", "path", "image", "image_path")
"""the usual names of the column with the paths"""
SPLITS = ("split", "part", "subset", "set", "dataset", "partition", "usage")
"""and of that with the parts"""


def described_parts(folder: Path, files: Sequence[Path], options: Mapping[str, str]) -> dict[str, Columns]:
    """The columns of each part that the options name, by default ``image`` and ``label``; nothing without such files.

    Raises UserError, with the line, if an image or a group is missing.
    """
    listed = [file for file in files if file.stem.lower() == "metadata" and file.suffix.lower() in PLAIN]
    if not listed:
        return {}
    for file in listed:
        if twins := [other for other in listed if other != file and other.parent == file.parent]:
            raise UserError(f"both {folder / file} and {twins[0].name} list the images: remove one")
    listed.sort(key=lambda file: _part_of(file) != "train")
    tables = [read_rows(folder / file) for file in listed]
    inputs, targets = options.get("inputs", "image"), options.get("targets", "label")
    names = [f"{inputs}_file_name", inputs, *FILES * (inputs == "image")] if "inputs" in options else FILES
    usual = [targets] if "targets" in options else (*TARGETS, "character")
    is_usable = options.keys() & {"inputs", "targets", "groups"} or (tables[0].find(names) and tables[0].find(usual))
    if not is_usable and _is_beside_classes(listed, files):
        warn([f"{tables[0].file} is skipped, and the folders are the classes: it needs columns file_name and label"])
        return {}
    paths = [paths_in(rows, rows.column("inputs", names)) for rows in tables]
    images = [os.path.abspath(rows.file.parent / path) for rows, own in zip(tables, paths, strict=True) for path in own]
    trained = max(1, sum(_part_of(file) == "train" for file in listed))
    columns: Columns = {inputs: images, targets: _names(tables, "targets", usual, trained)}
    if "groups" in options:
        columns[options["groups"]] = _names(tables, "groups", [options["groups"]], trained)
    rows_by_part: dict[str, list[int]] = {}
    for row, part in enumerate(_parts(listed, tables, paths, columns[targets])):
        rows_by_part.setdefault(part, []).append(row)
    _check_apart(tables, images, rows_by_part)
    return {
        part: {name: [column[row] for row in rows] for name, column in columns.items()}
        for part, rows in in_order(rows_by_part).items()
    }


def _part_of(file: Path) -> str | None:
    return next(filter(None, map(part_named, reversed(file.parts[:-1]))), None)


def _parts(
    listed: Sequence[Path], tables: Sequence[Rows], paths: Sequence[Sequence[Path]], labels: Sequence[Any]
) -> list[str]:
    """The part of each row: from the folder of its table, from a column, or from the folder of its image."""
    images = [file.parent / path for file, own in zip(listed, paths, strict=True) for path in own]
    found = _parts_by_folder(images, labels)
    if len(set(found)) == 1 and not any(map(_part_of, listed)):  # a single folder is no part, whatever its name
        found = [None] * len(found)
    parts: list[str] = []
    for file, rows in zip(listed, tables, strict=True):
        own = slice(len(parts), len(parts) + len(rows))
        is_of_a_part = _part_of(file) and (len(listed) > 1 or _part_of(file) != "train")
        if not is_of_a_part and (stated := _stated_parts(rows)):
            parts += stated
        elif "train" in found:
            parts += [part or image.parent.name or "other" for part, image in zip(found[own], images[own], strict=True)]
        else:
            parts += [part or "train" for part in found[own]]
    return parts


def _stated_parts(rows: Rows) -> list[str]:
    """The parts that a column states, if any. Other words in it are parts with their own names."""
    for column in filter(None, (rows.find([name]) for name in SPLITS)):
        cells = rows.texts(column)
        parts = {cell: part_named(cell) or tidy(cell) for cell in set(cells)}
        has_parts = all(map(part_named, parts)) or any(part_named(cell, only=True) for cell in parts)
        if has_parts and (len(parts) > 1 or "train" in parts.values()):
            stated = [parts[cell] for cell in cells]
            if "" in stated:
                raise UserError(f"{rows.where(stated.index(''))}: '{column}' must be train, validation or test")
            return stated
    return []


def _parts_by_folder(images: Sequence[Path], labels: Sequence[Any]) -> list[str | None]:
    """The part that the folders around each image state. A class can be called train, too."""
    found: list[str | None] = [None] * len(images)
    for level in range(max(len(image.parts) for image in images) - 1):
        folders = [image.parts[level] if len(image.parts) > level + 1 else "" for image in images]
        if not _are_classes(folders, labels):
            named = {folder: part_named(folder) for folder in set(folders)}
            found = [named[folder] or outer for folder, outer in zip(folders, found, strict=True)]
        if len(set(found) - {None}) > 1:
            break
    return found


def _are_classes(folders: Sequence[str], labels: Sequence[Any]) -> bool:
    """Whether each folder has the images of one class, and they are not all called like parts."""
    pairs = {(folder, label) for folder, label in zip(folders, labels, strict=True) if folder and label is not None}
    names, classes = {folder for folder, _ in pairs}, {label for _, label in pairs}
    return len(pairs) == len(names) and len(classes) > 1 and not all(part_named(name, only=True) for name in names)


def _is_beside_classes(listed: Sequence[Path], files: Sequence[Path]) -> bool:
    """Whether the tables are outside a folder for training, which has a folder for each class."""
    folders = {file.parent for file in files if any(part_named(name) == "train" for name in file.parts[:-2])}
    return len(folders) > 1 and not any(map(_part_of, listed))


def paths_in(rows: Rows, column: str) -> list[Path]:
    """The paths of the images from the folder of the table, which they may not leave."""
    folder, paths = Path(os.path.abspath(rows.file.parent)), []
    for row, cell in enumerate(rows.texts(column)):
        file = Path(os.path.normpath(folder / cell.strip().replace("\\", "/")))
        if not file.is_relative_to(folder):
            raise UserError(
                f"{rows.where(row)}: {cell!r:.100} is outside the folder of this file: move the image there"
            )
        if not os.path.isfile(file):  # also false for a name that is too long
            raise UserError(f"{rows.where(row)}: there is no image {cell!r:.100}: correct the name, or remove the row")
        paths.append(file.relative_to(folder))
    return paths


def _names(tables: Sequence[Rows], option: str, usual: Sequence[str], trained: int) -> list[Any]:
    """The classes or groups of all rows. Only a class can be missing, and then it is None."""
    column = tables[0].column(option, usual)
    having = [rows for rows in tables if option == "groups" or rows.find([column])]  # a test can have no classes
    words = column in tables[0].quoted
    names: list[Any] = names_in(having, option, column, trained, words)
    if None in names:
        problem = f"{where(having, names.index(None))}: '{column}' is missing"
        if option == "groups":
            raise UserError(f"{problem}: fill it in, or remove the row")
        warn([f"{problem}, so the row is skipped ({names.count(None):,} in all)"])
    given = {name for name in names if name is not None}
    if option == "targets" and -1 in given and given != {-1, 1}:
        problem = f"{where(having, names.index(-1))}: -1 means that there is no class"
        warn([f"{problem}, so the row is skipped ({names.count(-1):,} in all); to keep it, rename the class"])
    if not words and {str(name).lower() for name in given} <= {"true", "false"}:
        names = [name and name.lower() == "true" for name in names]
    elif not words and option == "targets" and all(isinstance(name, str) and is_number(name) for name in given):
        raise UserError(f"{tables[0].file}: '{column}' must have classes, which are words or whole numbers")
    left = iter(names)
    return [next(left) if rows in having else None for rows in tables for _ in range(len(rows))]


def _check_apart(tables: Sequence[Rows], images: Sequence[str], rows_by_part: Mapping[str, Sequence[int]]) -> None:
    trained = {images[row] for row in rows_by_part.get("train", ())}
    for part, rows in rows_by_part.items():
        for row in rows:
            if part != "train" and images[row] in trained:
                raise UserError(f"{where(tables, row)}: this image of the part {part} is also for training: remove it")
