"""Reads a table as the releases without schemas did. Their stored runs need this; no new run does.

Every named column was a number, also an identifier. NA among words was a class. Only a row called Total was skipped.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.model import TableModel
from manyhands.plugins.tabular.parts import numbered, one_in_ten
from manyhands.plugins.tabular.reading.cells import Numbers
from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.tabular.reading.rows import Rows, names_in, where
from manyhands.plugins.tabular.reading.words import is_number
from manyhands.plugins.tabular.table import DataTable
from manyhands.plugins.tabular.task import TaskName, groups_of, roles_of
from manyhands.tasks.samples.schema import Column, Encoding, Schema
from manyhands.tasks.task import Samples, Task
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import silenced


def earlier_task(name: str) -> Task:
    """The task that this name meant. Raises UserError if these releases would have refused its files."""
    named = TaskName.parse(name)
    files, options = [read_rows(file) for file in named.files or [named.path]], named.options
    files = [
        replace(
            rows,
            columns={key: one for key, one in rows.columns.items() if key not in rows.unnamed},
            unnamed=frozenset(),
        )
        for rows in files
    ]
    roles, size, random = roles_of(files[0], options), len(files[0]), np.random.default_rng(0)
    train, test = (np.arange(size), size + np.arange(len(files[1]))) if files[1:] else one_in_ten(size)
    test = random.permutation(test)

    inputs, truths = _numbers(files, options, roles.inputs)
    fills = np.nanmean(inputs[train], 0)
    inputs = np.where(np.isnan(inputs), fills, inputs)
    columns = [
        replace(column, fill=fill, type="boolean" if column.name in truths else "number")
        for column, fill in zip(_scaled(roles.inputs, inputs[train]), fills.tolist(), strict=True)
    ]
    with silenced():
        names = names_in(files, "targets", roles.target, ignores_zeros=True)
    if None in names:
        raise UserError(f"{where(files, names.index(None))}: '{roles.target}' is missing, so the run had other data")
    has_fractions = 2 * sum(isinstance(one, str) and is_number(one) for one in names) > len(names)
    targets: NDArray[Any]
    if has_fractions if roles.regression is None else roles.regression:
        targets = _numbers(files, options, [roles.target])[0]
        (target,) = _scaled([roles.target], targets[train])
    else:
        (targets,), classes = numbered([names])
        target = Column(name=roles.target, type="category", categories=classes)
    skipped = {column: "left out" for column in files[0].columns if column not in (roles.target, *roles.inputs)}
    normalise = options.get("normalise") != "false"
    schema = Schema(target=target, inputs=tuple(columns), skipped=skipped, normalise=normalise, format=1)
    groups = groups_of(files, options, [train, test], ignores_zeros=True)
    return replace(
        TableModel(named.model, schema).task(name),
        train=Samples.of((inputs[train], targets[train])),
        test=Samples.of((inputs[test], targets[test])),
        groups=groups[0],
        test_groups=groups[1],
        encoding=Encoding(earlier=True),
    )


def _numbers(files: Sequence[Rows], options: Mapping[str, str], names: Sequence[str]) -> tuple[Numbers, set[str]]:
    """The numbers in the named columns of all files, [rows, columns], and the names of those with true and false."""
    parts, truths = [], set()
    for rows in files:
        own = {name: rows.column("inputs", [name]) for name in names}
        table, columns = DataTable(rows, options, own.values()), []
        for name, column in own.items():
            if (wrong := np.isinf(values := table.values(column, "number"))).any():
                values = np.where(wrong, table.values(column, "boolean"), values)
                truths.add(name)
            columns.append(table.checked(column, "number") if np.isinf(values).any() else values)
        parts.append(np.array(columns).T)
    return np.concatenate(parts), truths


def _scaled(names: Sequence[str], values: Numbers) -> list[Column]:
    stds = np.where(np.ptp(values.astype(np.float32), axis=0) > 0, values.std(0), 1.0).tolist()
    return [
        Column(name=name, mean=mean, std=std)
        for name, mean, std in zip(names, values.mean(0).tolist(), stds, strict=True)
    ]
