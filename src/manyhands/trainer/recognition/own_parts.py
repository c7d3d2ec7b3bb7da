"""The parts of a run that are your own code: which they are, where they are defined, and whether they are outdated."""

import sys
from collections.abc import Iterator
from functools import reduce
from types import FunctionType
from typing import Any

from manyhands.tasks.own_parts import parts_with_code
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.digest import digest_of_code
from manyhands.utils.config.values import Value, parts_of
from manyhands.utils.user_code.loaded_source import is_edited, own_file
from manyhands.utils.user_code.own_code import is_of_package, is_yours
from manyhands.utils.user_code.own_files import from_here, module_of
from manyhands.utils.user_code.reachable import class_or_function_of, own_functions


def own_values(specification: Specification) -> list[Value]:
    """Return the strategy, the partition and the other parts of a specification whose classes are not built in."""
    return [part for part in parts_of(specification) if isinstance(part, Value) and not is_of_package(type(part))]


def own_methods(specification: Specification) -> list[Value]:
    """Return the `own_values` that take part in the training. The others only divide the data, or are the cluster."""
    aside = {id(part) for part in parts_of([specification.cluster, specification.partition])}
    aside -= {id(skew) for skew in specification.partition.skews}
    return [part for part in own_values(specification) if id(part) not in aside]


def roots_of(experiment: Experiment) -> list[object]:
    """Return the objects from which all own code of a run can be reached."""
    return [*own_values(experiment.specification), *parts_with_code(experiment.task).values()]


def definitions(specification: Specification) -> list[str]:
    """Return ``FILE.py:NAME`` for each class of a specification that a file of yours defines."""
    kinds = dict.fromkeys(type(part) for part in parts_of(specification.resolved()))
    return list(filter(None, map(_definition, kinds)))


def is_in_files(specification: Specification) -> bool:
    """Whether a command can load all classes of a specification. It cannot load those of a notebook."""
    kinds = [type(part) for part in own_values(specification)]
    return all(_definition(kind) for kind in kinds if is_yours(kind.__module__))


def _definition(kind: type) -> str:
    namespace = getattr(module_of(kind), "__dict__", {})
    file = own_file(namespace)
    if not (file and kind.__qualname__.partition(".")[0] in namespace):
        return ""
    methods = [method for method in vars(kind).values() if type(method) is FunctionType]
    written = [method.__code__.co_filename for method in methods if not method.__name__.startswith("__")]
    if written and not any(name.endswith(file.name) for name in written):  # some notebooks are Python files
        return ""
    return f"{from_here(file).as_posix()}:{kind.__qualname__}"


# ---- code that you have edited meanwhile


def outdated(experiment: Experiment) -> list[str]:
    """Return a warning for each file, class or function that you have edited since the run's objects were made."""
    roots = roots_of(experiment)
    warnings = []
    if "IPython.extensions.autoreload" not in sys.modules:  # that updates functions without loading their files
        namespaces = {own_file(function.__globals__): function.__globals__ for function in own_functions(*roots)}
        warnings += [
            f"{from_here(file)} has changed since Python loaded it, and runs still use its earlier code: to use the "
            "new code, restart Python or the kernel of your notebook"
            for file, namespace in namespaces.items()
            if file and is_edited(namespace)
        ]
    used = [*map(class_or_function_of, roots), *map(type, experiment.architecture.meta_module.modules())]
    warnings += [
        f"{code.__qualname__} has been edited, but runs use an object of its earlier definition: to use the new one, "
        "make the task and the runs again"
        for code in dict.fromkeys(_with_bases(used))
        if _is_replaced(code)
    ]
    return warnings


def _with_bases(codes: list[Any]) -> Iterator[Any]:
    for code in codes:
        yield from (base for base in getattr(code, "__mro__", [code]) if is_yours(str(base.__module__)))


def _is_replaced(code: Any) -> bool:
    """Whether the name of a class or function now stands for another one. An unchanged cell makes an equal one."""
    successor = reduce(lambda owner, name: getattr(owner, name, None), code.__qualname__.split("."), module_of(code))
    if successor is code or type(successor) is not type(code):
        return False
    return digest_of_code("", successor).record["parts"] != digest_of_code("", code).record["parts"]
