"""Aligns a table to a schema by the names of its columns, and makes the inputs and targets of a model."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.placeholders import placeholders
from manyhands.plugins.tabular.reading.cells import Numbers, Places
from manyhands.plugins.tabular.reading.layout import UNNAMED
from manyhands.plugins.tabular.reading.rows import Rows
from manyhands.plugins.tabular.reading.words import places_among, whole, without_decimals
from manyhands.plugins.tabular.summary import OTHER_UNIT
from manyhands.plugins.tabular.table import DataTable, raise_all
from manyhands.tasks.samples.schema import Column, Encoding, Schema
from manyhands.tasks.samples.spelling import listed
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.terminal.terminal import warn

_AT_ONCE = 4096
"""rows that are written together, so that they stay in the processor's cache"""
_RARE = 5
"""standard deviations from the mean, where hardly any measurement is"""
_FAR = 10
"""standard deviations between the training rows and most new ones, from which the unit is probably another"""


def aligned(rows: Rows, schema: Schema, options: Mapping[str, str]) -> DataTable:
    """The table of rows that a schema was not made from; ``options`` are those of `SPELLING`."""
    names = {schema.target.name, *(column.name for column in schema.inputs), *schema.skipped}
    numbered = [f"{UNNAMED}{place + 1}" for place in range(len(names))]
    if not rows.has_header and names == set(numbered) and len(rows.columns) != len(names):
        if len(rows.columns) != len(names) - 1:
            raise UserError(f"{rows.file} has {len(rows.columns)} columns without names, but it needs {len(names)}")
        numbered.remove(schema.target.name)
        rows = replace(
            rows, columns=dict(zip(numbered, rows.columns.values(), strict=True)), unnamed=frozenset(numbered)
        )
    used = [rows.find([column.name]) for column in (schema.target, *schema.inputs) if column.type == "number"]
    return DataTable(rows, options, list(filter(None, used)), schema.missing)


def inputs_of(table: DataTable, schema: Schema, rows: Places, encoding: Encoding, advice: str = "") -> NDArray[Any]:
    """The model's inputs for some rows, [rows, schema.width]. Warns of missing cells and unknown categories.

    ``advice`` ends the warning of such a category.
    Raises one UserError for all columns that the table lacks, or for all that have wrong cells.
    """
    own = _own_names(table.rows, schema)
    check_memory(4 * len(rows) * schema.width, f"the inputs from {table.rows.file} need", "file")
    converted: list[Numbers | Places] = []
    problems, gaps, codes = [], [], {}
    for column, name in zip(schema.inputs, own, strict=True):
        try:
            if column.categories:
                values, missing = _categories(table, name, column, rows, "so it counts as none of them", advice)
                converted.append(values)
            else:
                converted.append(_checked(table, name, column))
                missing = np.isnan(converted[-1])
                codes[name] = _new_placeholders(converted[-1][rows], column)
                if _has_other_unit(column, converted[-1][rows[:: 1 + len(rows) // _AT_ONCE]]):
                    near = f"'{name}' was near {column.mean:.3g} in training"
                    table.warnings.add("unit", f"{table.rows.file}: {near}: check its unit")
                if encoding.whole and (broken := converted[-1] % 1 != 0).any():
                    raise UserError(f"{table.cell(name, broken.argmax())} is not a whole number")
            if column.fill is not None and (count := np.count_nonzero(missing[rows])):
                gaps.append(f"'{name}' ({count:,})")
        except UserError as error:
            problems.append(error)
    raise_all(problems, table.rows, "Correct such cells, or name those that mean missing with na=WORD+WORD")
    table.warn_of_placeholders(codes)
    table.warnings.flush()
    if gaps:
        warn([f"{table.rows.file}: missing cells are filled in {listed(gaps)}"])
    inputs = np.empty((len(rows), schema.width), np.int64 if encoding.whole else np.float32)
    scaled, ends = encoding.scaled and schema.normalise, np.cumsum([one.width for one in schema.inputs])
    for start in range(0, len(rows), _AT_ONCE):
        some = slice(start, start + _AT_ONCE)
        for column, cells, end in zip(schema.inputs, converted, ends, strict=True):
            inputs[some, end - column.width : end] = _encoded(column, cells[rows[some], None], scaled)
    return inputs


def _checked(table: DataTable, name: str, column: Column) -> Numbers:
    """The cells as numbers. They may omit the unit of the schema, but raise UserError if they state another."""
    if column.type == "number" and (unit := table.unit(name)) not in ("", column.unit):
        wanted = f"numbers in {column.unit}" if column.unit else "plain numbers"
        raise UserError(f"{table.rows.file}, '{name}' is in {unit}, but the schema has {wanted}")
    return table.checked(name, column.type)


def _new_placeholders(values: NDArray[Any], column: Column) -> list[float]:
    """The numbers that are far from those of the training, and from the other ``values``."""
    if column.type != "number" or column.std == 1:
        return []
    if not (np.abs(values - column.mean) > _RARE * column.std).any():
        return []
    typical = column.mean + column.std * np.array([-1, 1])  # a new table can have a single row
    codes = placeholders(np.append(values, typical) if len(values) < 10 else values)
    return [code for code in codes if abs(code - column.mean) > _RARE * column.std]


def _has_other_unit(column: Column, values: NDArray[Any]) -> bool:
    """Whether most numbers are far from those of the training, or many are all a small fraction of them."""
    values = values[~np.isnan(values)]
    if column.type != "number" or column.std == 1 or not len(values):
        return False
    are_small = len(values) >= 10 and 0 < OTHER_UNIT * np.abs(values).max() < abs(column.mean) - column.std
    distances, far = np.abs(values - column.mean), _FAR * column.std
    may_be_far = 2 * np.count_nonzero(distances > far) >= len(values)  # this saves the time for most medians
    return bool(are_small or (may_be_far and np.median(distances) > far))


def _encoded(column: Column, values: NDArray[Any], scaled: bool) -> NDArray[Any]:
    if column.categories:
        return np.asarray(values == np.arange(column.width))
    if column.fill is not None:
        values[np.isnan(values)] = column.fill
    return (values - column.mean) / column.std if scaled else values


def targets_of(
    table: DataTable, schema: Schema, rows: Places, advice: str = ""
) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """The classes of these rows, int64 [n], or their amounts, float64 [n, 1]; and which rows have one.

    ``advice`` ends the warning of a class that the schema lacks.
    """
    name = table.rows.column("targets", [schema.target.name])
    if schema.classes:
        classes = _categories(table, name, schema.target, rows, "so its row does not count", advice)[0][rows]
        table.warnings.flush()
        return classes, classes >= 0
    amounts = _checked(table, name, schema.target)[rows]
    return amounts[:, None], ~np.isnan(amounts)


def _own_names(rows: Rows, schema: Schema) -> list[str]:
    """What a table calls each input."""
    exact = {schema.target.name, *(column.name for column in schema.inputs)}
    spellings = {column.name: rows.find([column.name]) or "" for column in schema.inputs}
    lacking = [
        f"'{name}'" for name, spelled in spellings.items() if not spelled or (spelled != name and spelled in exact)
    ]
    if not lacking:
        return list(spellings.values())
    known = {*spellings.values(), *(rows.find([name]) for name in (schema.target.name, *schema.skipped))}
    noun = "columns" if len(lacking) > 1 else "column"
    problem = f"{rows.file} lacks the {noun} {listed(lacking, 30)}"
    if not rows.has_header:
        problem += ": add a line with the names"
    elif others := listed(f"'{name}'" for name in rows.columns if name not in known):
        problem += f"; its other columns are {others}"
    raise UserError(problem)


def _categories(
    table: DataTable, name: str, column: Column, rows: Places, result: str, advice: str = ""
) -> tuple[Places, NDArray[np.bool_]]:
    """The place of each cell among the categories, or -1; and which cells are missing. Warns of the other ``rows``."""
    names = table.names(name)
    places = np.array(places_among(column.categories, names.texts))
    missing = names.missing & (places < 0)
    if len(unknown := rows[((places < 0) & ~missing)[names.places[rows]]]):
        known = f"is not one of {listed(column.categories, 4)}"
        found = f"{table.cell(name, unknown.min())} {known}"
        table.warnings.add(result, f"{found}, {result} ({len(unknown):,} in all){advice}")
    for text, place in zip(names.texts, places, strict=True):
        known = column.categories[place]
        if place >= 0 and None not in (whole(text), whole(known)) and without_decimals(text) != without_decimals(known):
            found = f"{text!r} in '{name}' counts as {known!r}"
            table.warnings.add("zeros", f"{table.rows.file}: {found}: check that the zeros mean nothing")
            break
    return places[names.places], missing[names.places]
