"""A stored run reads its table as it did when it began."""

from contextlib import suppress
from dataclasses import replace

from manyhands.plugins.tabular.before_schemas import earlier_task
from manyhands.plugins.tabular.model import TableModel
from manyhands.plugins.tabular.task import given_schema, table_task
from manyhands.tasks.names import is_table
from manyhands.tasks.samples.schema import BY_PEOPLE, FORMAT, stored_schema
from manyhands.tasks.task import Task
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import warn

_FROM_A_TABLE = ("model", "schema", "encoding", "classes", "train", "test", "groups", "test_groups")


def stored_table(record: Json, name: str) -> Task | None:
    """Return the task with this name as the run of a ``run.json`` has read it; None unless it is that run's table."""
    if name != record["specification"]["task"] or not is_table(name):
        return None
    if not (schema := stored_schema(record)):
        return earlier_task(name)
    with suppress(UserError):  # the run does not need the file any more
        if given_schema(name) not in (None, schema):
            warn(["the file of the schema has changed, but this run keeps the one with which it began"], always=True)
    return table_task(name, schema)


def with_stored_table(record: Json, task: Task) -> Task:
    """Return a task that may have been read by today's rules as an earlier release has read it for this run."""
    assert task.encoding
    schema = stored_schema(record)
    rules = schema.format if schema else 0
    if rules == FORMAT or task.encoding.earlier or not task.schema or task.schema.format == rules:
        return task
    if not (isinstance(task.original_model, TableModel) and is_table(task.name)):
        return task if rules >= BY_PEOPLE else replace(task, encoding=replace(task.encoding, people=None))
    stored = table_task(task.name, schema) if schema else earlier_task(task.name)
    if stored.schema == task.schema and stored.train.digest == task.train.digest:  # you may have replaced other parts
        return replace(task, schema=stored.schema, encoding=stored.encoding)
    return replace(task, **{name: getattr(stored, name) for name in _FROM_A_TABLE})
