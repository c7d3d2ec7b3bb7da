"""A table of numbers as a task: ``patients.csv/mlp:targets=diagnosis,groups=hospital``."""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from functools import partial
from math import sqrt
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from manyhands.errors import UserError
from manyhands.measures import LOSS
from manyhands.system.terminal import tell, warn
from manyhands.tasks.datasets.parts import TARGETS, check_options, numbered, one_in_ten, tell_classes
from manyhands.tasks.datasets.rows import Name, Rows, cells_of, is_number, names_in, names_of, read_rows, where
from manyhands.tasks.models import build
from manyhands.tasks.task import Metric, Samples, Task

MODELS = ("logistic", "mlp")
OPTIONS = {
    **dict.fromkeys(("targets", "groups", "inputs", "skip", "test"), ()),
    **dict.fromkeys(("regression", "normalise"), ("true", "false")),
    "missing": ("mean",),
    "decimal": ("point", "comma"),
}
"""with their values; empty if any text is allowed"""
MOST_CLASSES = 20
"""more different whole numbers than this can be classes or amounts, so the task has to say which"""

Numbers = NDArray[np.float64]


class Standardise(nn.Module):
    """(x − mean) / std for x [b, columns], or its inverse. As a layer it is saved, so the model takes plain rows."""

    mean: Tensor
    std: Tensor

    def __init__(self, mean: Sequence[float], std: Sequence[float], inverse: bool = False) -> None:
        super().__init__()
        self.inverse = inverse
        self.register_buffer("mean", torch.tensor(mean))
        self.register_buffer("std", torch.tensor(std))

    def forward(self, x: Tensor) -> Tensor:
        return x * self.std + self.mean if self.inverse else (x - self.mean) / self.std


def table_task(name: str, dataset: str, files: Sequence[Path], model: str, options: Mapping[str, str]) -> Task:
    """The task with this name, from the file for training and any file for the test.

    Raises UserError if an option, a column or a cell is wrong.
    """
    if model not in MODELS:
        raise UserError(f"{model} cannot read {files[0]}: use {' or '.join(MODELS)} for numbers, or hf:MODEL for texts")
    check_options(name, options, OPTIONS)
    tables = [read_rows(file) for file in files]
    target = tables[0].column("targets", [options["targets"]] if "targets" in options else TARGETS)
    group = tables[0].column("groups", [options["groups"]]) if "groups" in options else None
    features = _features(tables[0], options, (target, group))
    inputs = _numbers(tables, "inputs", features, options, "correct it, or leave the column out with skip={}")
    groups = np.array(_names(tables, "groups", group)) if group else None
    train, test = _split(tables)
    if Path(dataset).expanduser().is_dir():
        found = [f"{rows.file.name} ({len(rows):,} rows)" for rows in tables]
        tested = found[1] if len(found) > 1 else "one in ten of these, which it keeps apart"
        tell(f"{dataset}: the run trains on {found[0]} and tests on {tested}.")
    if "missing" not in options:
        _check_complete(tables, features, inputs, "fill it in, or add the option missing=mean")
    for column in np.array(features)[np.isnan(inputs[train]).all(0)]:
        raise UserError(f"{files[0]}: no training row has a number in '{column}': leave it out with skip={column}")
    inputs = np.where(np.isnan(inputs), np.nanmean(inputs[train], 0), inputs)

    scaling = _statistics(inputs[train]) if options.get("normalise", "true") == "true" else None
    targets: NDArray[Any]
    if _is_regression(tables, target, options):
        targets = _numbers(tables, "targets", [target], options, "correct it, or add regression=false for classes")
        _check_complete(tables, [target], targets, "fill it in, or remove the row")
        mean, std = _statistics(targets[train])
        error = Metric(name="RMSE", of=_squared_error, finish=sqrt, higher_is_better=False)
        kind: dict[str, Any] = {"loss": partial(_squared_error, unit=std[0]), "metrics": (error, LOSS)}
        make = partial(_model, model, len(features), 1, scaling, (mean, std))
    else:
        (targets,), classes = numbered([_names(tables, "targets", target)])
        if len(classes) < 2:
            raise UserError(f"{files[0]}: '{target}' is always '{classes[0]}': choose another column with targets=")
        tell_classes(dataset, classes, targets[train], targets[test])
        kind, make = {"classes": classes}, partial(_model, model, len(features), len(classes), scaling, None)
    return Task(
        name=name,
        model=make,
        train=Samples.of((inputs[train], targets[train])),
        test=Samples.of((inputs[test], targets[test])),
        groups=None if groups is None else groups[train],
        test_groups=None if groups is None else groups[test],
        **kind,
    )


def _features(rows: Rows, options: Mapping[str, str], taken: Sequence[str | None]) -> list[str]:
    """The columns that the model gets."""

    def listed(option: str) -> list[str]:
        names = [options[option]] if rows.find([options[option]]) else options[option].split("+")
        return [rows.column(option, [name]) for name in names]

    skipped = listed("skip") if "skip" in options else []
    chosen = listed("inputs") if "inputs" in options else [one for one in rows.columns if one not in taken]
    features = [column for column in chosen if column not in skipped]
    if taken[0] in features:
        raise UserError(f"{rows.file}: '{taken[0]}' is the target, so it cannot be one of the inputs")
    if not features:
        raise UserError(f"{rows.file} has no column left for the inputs")
    if "inputs" not in options and len(rows) >= 10:
        for column in features:
            cells = rows.texts(column)
            if cells[0].isdecimal() and all(cell == str(number) for number, cell in enumerate(cells, int(cells[0]))):
                warn([f"{rows.file}: '{column}' only counts the rows, but the model learns from it: add skip={column}"])
    return features


def _numbers(
    tables: Sequence[Rows], option: str, columns: Sequence[str], options: Mapping[str, str], advice: str
) -> Numbers:
    """These columns of all files, [rows, columns]."""
    parts = [
        rows.numbers([rows.column(option, [column]) for column in columns], options.get("decimal"), advice)
        for rows in tables
    ]
    numbers = np.concatenate(parts)
    for row, place in np.argwhere(np.abs(numbers) > np.finfo(np.float32).max)[:1]:
        raise UserError(f"{where(tables, row)}: {numbers[row, place]:g} in '{columns[place]}' is too large")
    return numbers


def _names(tables: Sequence[Rows], option: str, column: str) -> list[Name]:
    """The classes or groups in a column of all files; raises UserError if a row has none."""
    names = names_in(tables, option, column)
    if None in names:
        raise UserError(f"{where(tables, names.index(None))}: '{column}' is missing: fill it in, or remove the row")
    return names


def _check_complete(tables: Sequence[Rows], columns: Sequence[str], numbers: Numbers, advice: str) -> None:
    for row, place in np.argwhere(np.isnan(numbers))[:1]:
        raise UserError(f"{where(tables, row)}: '{columns[place]}' is missing: {advice}")


def _split(tables: Sequence[Rows]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The rows for training and those for the test, counted through all files."""
    size = len(tables[0])
    if len(tables) > 1:
        return np.arange(size), size + np.random.default_rng(0).permutation(len(tables[1]))
    if size < 10:
        raise UserError(f"{tables[0].file} has too few rows to keep one in ten for the test: add test=FILE")
    train, test = one_in_ten(size)
    return train, np.random.default_rng(0).permutation(test)  # for --test-samples: many tables are sorted


def _is_regression(tables: Sequence[Rows], column: str, options: Mapping[str, str]) -> bool:
    """Words and a few whole numbers are classes. Numbers with fractions are amounts."""
    if "regression" in options:
        return options["regression"] == "true"
    names = [name for name in names_of(cells_of(tables, "targets", column)) if name is not None]
    if all(isinstance(name, int) for name in names):
        if len(set(names)) > MOST_CLASSES:
            raise UserError(
                f"{tables[0].file}: '{column}' has {len(set(names)):,} different whole numbers: add regression=true if "
                "they are amounts, or regression=false if they are classes"
            )
        return False
    return 2 * sum(map(is_number, map(str, names))) > len(names)  # so that a typo is reported, and is not a class


def _statistics(values: Numbers) -> tuple[list[float], list[float]]:
    """The mean and standard deviation of each column; the latter is 1 if the column is constant."""
    varies = np.ptp(values.astype(np.float32), axis=0) > 0
    return values.mean(0).tolist(), np.where(varies, values.std(0), 1.0).tolist()


def _model(
    name: str,
    features: int,
    outputs: int,
    of_inputs: tuple[list[float], list[float]] | None,
    of_targets: tuple[list[float], list[float]] | None,
) -> nn.Sequential:
    """A built-in model between the scalings with these means and standard deviations."""
    layers = {
        "inputs": Standardise(*of_inputs) if of_inputs else None,
        "layers": build(name, (features,), outputs),
        "targets": Standardise(*of_targets, inverse=True) if of_targets else None,
    }
    return nn.Sequential(OrderedDict((key, layer) for key, layer in layers.items() if layer is not None))


def _squared_error(outputs: Tensor, targets: Tensor, unit: float = 1.0) -> Tensor:
    return ((outputs - targets) / unit).square().sum(1)
