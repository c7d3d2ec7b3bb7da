"""The core finds the plug-ins for data by name, and imports only those that a task needs."""

import subprocess
import sys
from pkgutil import resolve_name

import pytest

from manyhands.tasks.registry import AUGMENT_BUILT_IN, KINDS, LOAD_BUILT_IN, OUTLINE_BUILT_IN

TABLES, ENVIRONMENTS, DATASETS = "manyhands.plugins.tabular", "manyhands.plugins.rl", "manyhands.plugins.zoo.datasets"

PROGRAM = """
import sys
import torch
from manyhands.tasks.names import names_data
from manyhands.tasks.recipes import recipe_of
from manyhands.tasks.task import Task

x, y = torch.zeros(4, 2), torch.tensor([0, 1, 0, 1])
task = Task(model=torch.nn.Linear(2, 2), train=(x, y), test=torch.utils.data.TensorDataset(x, y))
assert not names_data(task.name) and not recipe_of(task.name)
print(*sys.modules)

from manyhands.tasks.registry import load_task

load_task("mnist-mini/logistic")
print(*sys.modules)
"""


@pytest.mark.parametrize("function", [*KINDS.values(), LOAD_BUILT_IN, OUTLINE_BUILT_IN, AUGMENT_BUILT_IN])
def test_the_functions_of_each_kind_exist(function: str) -> None:
    assert callable(resolve_name(function))


@pytest.mark.slow
def test_a_task_imports_only_its_own_plugin() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    with_own_task, with_built_in = (line.split() for line in done.stdout.splitlines())
    assert not [module for module in with_own_task if module.startswith((TABLES, ENVIRONMENTS, DATASETS))]
    assert not [module for module in with_built_in if module.startswith((TABLES, ENVIRONMENTS))]
