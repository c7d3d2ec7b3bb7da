"""A stored run reads its tables as it did when it began."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from manyhands.tasks.names import is_table
from manyhands.tasks.schema import BY_PEOPLE, FORMAT, Schema, stored_schema
from manyhands.tasks.task import Samples, Task
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.system.terminal import warn

_FROM_A_TABLE = ("model", "schema", "encoding", "classes", "train", "test", "groups", "test_groups")


def stored_table(record: Json, name: str) -> Task | None:
    """The task with this name as the run of a ``run.json`` has read it; None unless it is that run's table."""
    if name != record["specification"].get("task") or not is_table(name):
        return None
    from manyhands._compat.earlier_tables import earlier_task
    from manyhands.plugins.tabular.task import given_schema, table_task

    if not (schema := stored_schema(record)):
        return earlier_task(name)
    with suppress(UserError):  # the run does not need the file any more
        if given_schema(name) not in (None, schema):
            warn(["the file of the schema has changed, but this run keeps the one with which it began"], always=True)
    return table_task(name, schema)


def with_stored_columns(record: Json, task: Task) -> Task:
    """The task for a stored run. A release without schemas has taken the columns of DataFrames by position."""
    schema = stored_schema(record)
    if not task.encoding or (schema and schema.format == FORMAT):
        return task
    from manyhands.plugins.tabular.model import TableModel

    if not schema or schema.format < BY_PEOPLE or task.encoding.has_suspects:
        task = replace(task, encoding=replace(task.encoding, people=None))  # its validation data were single rows
    assert task.encoding
    if schema:
        return _with_earlier_schema(task, schema) if isinstance(task.original_model, TableModel) else task
    if isinstance(task.original_model, TableModel):
        if (task.encoding.corrected or task.encoding.revised or task.encoding.has_suspects) and (
            stored := stored_table(record, task.name)
        ):
            return _with_table_of(task, stored)
        return replace(task, encoding=replace(task.encoding, earlier=True))
    if not task.encoding.orders:
        return task
    parts: dict[str, Any] = {}
    for part, start, end, order in task.encoding.orders:
        if isinstance(samples := getattr(task, part), Samples) and samples.inputs.shape[1:] == (len(order),):
            if part not in parts:
                parts[part] = replace(samples, inputs=samples.inputs.clone())
            parts[part].inputs[start:end] = samples.inputs[start:end, list(order)]
    warn(["this run mixes up the columns of its DataFrames, whose order differs: a new run aligns them by name"])
    return replace(task, **parts, encoding=replace(task.encoding, orders=()))


def _with_earlier_schema(task: Task, schema: Schema) -> Task:
    """The task of a table, which may have been loaded by today's rules, as the run with this schema has read it."""
    from manyhands.plugins.tabular.task import table_task

    assert task.schema
    assert task.encoding
    if task.schema.format == schema.format:
        return task
    has_other_rows = task.encoding.has_suspects or (task.encoding.revised and schema.format < BY_PEOPLE)
    if is_table(task.name) and (has_other_rows or task.schema != schema):
        return _with_table_of(task, table_task(task.name, schema))
    return replace(task, schema=replace(task.schema, format=schema.format))


def _with_table_of(task: Task, other: Task) -> Task:
    return replace(task, **{name: getattr(other, name) for name in _FROM_A_TABLE})
