"""What the first state of 0.2.0 concluded from the text of your code, and did not record.

The weights of its runs depend on that. No new run does.
"""

import dis
import inspect
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any

from torch import nn

from manyhands.learner.inspection.scaling import SCALED
from manyhands.learner.known_layers import codes_of, is_known
from manyhands.learner.state import untrained
from manyhands.tasks.task import Task


def left_bytes_alone(task: Task, model: nn.Module) -> bool:
    """Whether the model got inputs of type uint8 as they were: it takes that type, and its code has the number 255."""
    assert task.traits
    if task.step or task.mean:
        return task.traits.scales_bytes
    if not (task.traits.takes_bytes if task.traits.scales_bytes else any(SCALED in note for note in task.notes)):
        return False
    functions = [function for code in codes_of(model) for function in _own_functions(code)]
    steps = (step for code in _reached(functions) for step in dis.get_instructions(code))
    return any(step.opname in ("LOAD_SMALL_INT", "LOAD_CONST") and step.argval in (255, 1 / 255) for step in steps)


def assigned_buffers(model: nn.Module) -> list[str]:
    """The saved buffers that a method of their layer assigns to, or changes in place. They counted as statistics."""
    found = []
    for path, (layer, name) in untrained(model).items():
        change = re.compile(
            rf"\bself\.{re.escape(name)}(\.data)?(\[.*\])?\s*([-+*/|&]?=(?!=)|\.(?!requires_grad)\w+_\()"
        )
        if name in layer._buffers and name not in layer._non_persistent_buffers_set:
            methods = [one for one in _own_functions(type(layer)) if not re.match(r"_*(init|reset|load)", one.__name__)]
            with suppress(OSError, TypeError):  # there is no source
                if any(change.search(inspect.getsource(method)) for method in methods):
                    found.append(path)
    return found


def _own_functions(code: Any) -> list[FunctionType]:
    """The code that is not known in a function, or in the methods of a class."""
    if not isinstance(code, type):
        function = getattr(code, "__func__", getattr(code, "func", code))
        return [function] if isinstance(function, FunctionType) and not is_known(function) else []
    kinds = [kind for kind in code.__mro__ if not is_known(kind)]
    methods = [
        getattr(one, "__func__", one) for kind in kinds for name, one in vars(kind).items() if name != "__init__"
    ]
    return [inspect.unwrap(method) for method in methods if isinstance(method, FunctionType)]


def _reached(functions: Iterable[object]) -> Iterator[CodeType]:
    """The code of some functions, and of those that they call by name, except torch's."""
    left, seen = list(functions), set()
    while left:
        function = inspect.unwrap(found) if isinstance(found := left.pop(), FunctionType | staticmethod) else None
        if not isinstance(function, FunctionType) or function in seen or str(function.__module__).startswith("torch."):
            continue
        seen.add(function)
        codes = [function.__code__]
        for code in codes:
            codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]
            left += [function.__globals__.get(name) for name in code.co_names]
            yield code
