"""A stored run reads its tables as it did when it began."""

from contextlib import suppress
from pathlib import Path

from manyhands.config.json_files import Json
from manyhands.errors import UserError
from manyhands.system.terminal import warn
from manyhands.tasks.registry import is_table
from manyhands.tasks.tables.schema import SCHEMA, Schema
from manyhands.tasks.task import Task


def stored_schema(record: Json) -> Schema | None:
    """The schema in a ``run.json``; None if the run has no table, or is of a release without schemas."""
    stored = record.get("understood", {}).get("schema")
    return Schema.from_json(stored) if stored else None


def stored_table(record: Json, name: str) -> Task | None:
    """The task with this name as the run of a ``run.json`` has read it; None unless it is that run's table."""
    if name != record["specification"].get("task") or not is_table(name):
        return None
    from manyhands.tasks.tables.earlier import earlier_task
    from manyhands.tasks.tables.task import given_schema, table_task

    if not (schema := stored_schema(record)):
        return earlier_task(name)
    with suppress(UserError):  # the run does not need the file any more
        if given_schema(name) not in (None, schema):
            warn(["the file of the schema has changed, but this run keeps the one with which it began"], always=True)
    return table_task(name, schema)


def check_pretrained(run: Path, task: Task) -> None:
    """Raise UserError if the inputs and outputs of a run's model would mean something else in a task."""
    if not (task.schema and task.encoding and (run / SCHEMA).exists()):
        return
    both = Schema.read(run), task.schema
    before, now = ([one.classes, *((column.name, column.categories) for column in one.inputs)] for one in both)
    if before != now or (task.encoding.scaled and both[0].scaling != both[1].scaling):
        raise UserError(
            f"--pretrained {run} has other columns, categories or scaling: give the task schema={run / SCHEMA}"
        )
