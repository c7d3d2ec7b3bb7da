"""Loads a task that you have defined in a Python file: ``FILE.py:NAME``."""

from dataclasses import replace
from pathlib import Path

from manyhands.tasks.keras_models import keras_on_cpu
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import errors_name_the_line, file_of
from manyhands.utils.user_code.own_files import run_file


@keras_on_cpu()
def load_own_task(name: str, data_dir: Path | None) -> Task:
    """Run the file, and return its task. Raises UserError unless NAME is a `Task` or a function that returns one."""
    path, variable = file_of(name), name.rpartition(":")[2]
    assert path
    definition = getattr(run_file(path, "--task takes DATASET/MODEL or FILE.py:NAME"), variable, None)
    with errors_name_the_line(path):
        task = definition() if callable(definition) else definition
    if not isinstance(task, Task):
        raise UserError(
            f"task '{name}': {path} must define {variable or 'a name'} as a Task or a function that returns one"
        )
    return replace(task, name=name)
