"""Lists a folder of images whose classes are in files called ``metadata.csv`` or ``metadata.jsonl``."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands.errors import UserError
from manyhands.system.terminal import warn
from manyhands.tasks.datasets.folders import Columns, in_order, part_named
from manyhands.tasks.datasets.parts import TARGETS
from manyhands.tasks.datasets.rows import SUFFIXES, Rows, is_number, names_in, read_rows, where

FILES = ("file_name", "filename", "image_file_name", "img_file_name", "file", "path", "image", "image_path")
"""the usual names of the column with the paths"""


def described_parts(folder: Path, files: Sequence[Path], options: Mapping[str, str]) -> dict[str, Columns]:
    """The columns of each part that the options name, by default ``image`` and ``label``; nothing without such files.

    Raises UserError, with the line, if an image or a group is missing.
    """
    listed = [file for file in files if file.stem.lower() == "metadata" and file.suffix.lower() in SUFFIXES]
    if not listed:
        return {}
    for file in listed:
        if twins := [other for other in listed if other != file and other.parent == file.parent]:
            raise UserError(f"both {folder / file} and {twins[0].name} list the images: remove one")
    listed.sort(key=lambda file: _part_of(file) != "train")
    tables = [read_rows(folder / file) for file in listed]
    inputs, targets = options.get("inputs", "image"), options.get("targets", "label")
    names = [f"{inputs}_file_name", inputs, *FILES * (inputs == "image")] if "inputs" in options else FILES
    paths = [_paths(rows, rows.column("inputs", names)) for rows in tables]
    images = [os.path.abspath(rows.file.parent / path) for rows, own in zip(tables, paths, strict=True) for path in own]
    usual = [targets] if "targets" in options else (*TARGETS, "character")
    trained = max(1, sum(_part_of(file) == "train" for file in listed))
    columns: Columns = {inputs: images, targets: _names(tables, "targets", usual, trained)}
    if "groups" in options:
        columns[options["groups"]] = _names(tables, "groups", [options["groups"]], trained)
    rows_by_part: dict[str, list[int]] = {}
    for row, part in enumerate(_parts(listed, tables, paths)):
        rows_by_part.setdefault(part, []).append(row)
    _check_apart(tables, images, rows_by_part)
    return {
        part: {name: [column[row] for row in rows] for name, column in columns.items()}
        for part, rows in in_order(rows_by_part).items()
    }


def _part_of(file: Path) -> str | None:
    return next(filter(None, map(part_named, reversed(file.parts[:-1]))), None)


def _parts(listed: Sequence[Path], tables: Sequence[Rows], paths: Sequence[Sequence[Path]]) -> list[str]:
    """The part of each row: from the folder of its table, from a column, or from the folder of its image."""
    parts, named = [], any(map(_part_of, listed))
    for file, rows, own in zip(listed, tables, paths, strict=True):
        column = rows.find(["split", "part", "subset", "set"])
        stated = [part_named(cell) for cell in rows.texts(column)] if column else []
        folders = [_part_of(path) for path in own]
        if named and (len(listed) > 1 or _part_of(file) != "train"):
            parts += [_part_of(file) or file.parent.name or "other"] * len(rows)
        elif "train" in stated:
            if None in stated:
                raise UserError(f"{rows.where(stated.index(None))}: '{column}' must be train, validation or test")
            parts += filter(None, stated)
        elif "train" in folders and None not in folders:
            parts += filter(None, folders)
        else:
            parts += ["train"] * len(rows)
    return parts


def _paths(rows: Rows, column: str) -> list[Path]:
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
