"""Finds what your objects consist of and refer to, without calling them."""

import dis
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from manyhands.utils.user_code.own_code import is_of_package, is_yours

_MOST_ENTRIES = 200
"""that are followed in one collection; a longer one holds data"""
_ENDS = (bool, int, float, complex, str, bytes, type(None))


def _reachable(*roots: object) -> list[Any]:
    """Return the objects, and all that they lead to, each once.

    The search follows attributes, collections, and the variables that your functions use. It stops at the code of
    libraries, and at their objects unless these are called or indexed, as layers, transforms and datasets are.
    """
    found: dict[int, object] = {}
    left = list(roots)
    while left:
        value = left.pop()
        if type(value) not in _ENDS and id(value) not in found:
            found[id(value)] = value
            left += _neighbours(value)
    return list(found.values())


def own_functions(*roots: object) -> list[FunctionType]:
    """Return your functions and methods among all that is `_reachable`."""
    return [value for value in _reachable(*roots) if is_own_function(value)]


def is_own_function(value: object) -> bool:
    return type(value) is FunctionType and _is_own(value)


def class_or_function_of(part: Any) -> Any:
    """Return the function in a ``partial``, the class of an object, or else the class or function itself."""
    while isinstance(part, partial):
        part = getattr(part, "__wrapped__", part.func)
    return part if isinstance(part, type | FunctionType) else type(part)


def with_inner(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of the functions and classes in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from with_inner(constant)


def enclosed_by(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function has from the functions around it."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            values[name] = cell.cell_contents
    return values


def globals_of(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that a function uses."""
    used = sorted(global_names(function.__code__) & function.__globals__.keys())
    return {name: function.__globals__[name] for name in used}


def _is_own(function: FunctionType) -> bool:
    """Ask the globals, because a decorator gives its function the ``__module__`` of the one that it wraps."""
    return is_yours(str(function.__globals__.get("__name__")))


def _neighbours(value: Any) -> Iterable[object]:
    kind = type(value)  # isinstance would ask a proxy for its __class__
    if kind is FunctionType:
        return _used_by(value)
    if kind is MethodType:
        return value.__func__, value.__self__
    if issubclass(kind, partial):
        return value.func, value.args, value.keywords
    if issubclass(kind, property):
        return value.fget, value.fset
    if issubclass(kind, staticmethod | classmethod):
        return (value.__func__,)
    if issubclass(kind, type):
        return (*value.__bases__, *vars(value).values()) if is_yours(str(value.__module__)) else ()
    if issubclass(kind, ModuleType):
        return ()
    return *_entries(value), kind, *_attributes(value)


def _entries(value: Any) -> Iterable[object]:
    for collection in (list, tuple):
        if issubclass(type(value), collection):
            return islice(collection.__iter__(value), _MOST_ENTRIES)
    return islice(dict.values(value), _MOST_ENTRIES) if issubclass(type(value), dict) else ()


def _attributes(value: Any) -> Iterable[object]:
    kind = type(value)
    is_used = callable(value) or hasattr(kind, "__getitem__") or kind in (SimpleNamespace, Namespace)
    with suppress(AttributeError):
        if is_used or is_of_package(kind) or is_yours(str(kind.__module__)):
            return list(object.__getattribute__(value, "__dict__").values())
    return ()


def _used_by(function: FunctionType) -> Iterator[object]:
    """Yield the function that it wraps, and for one of yours, its defaults and the variables that it uses."""
    yield vars(function).get("__wrapped__")
    if not _is_own(function):
        return
    yield from (function.__defaults__, function.__kwdefaults__)
    yield from enclosed_by(function).values()
    codes = list(with_inner(function.__code__))
    attributes = sorted({name for code in codes for name in code.co_names})
    for value in globals_of(function).values():
        yield from _with_members(value, attributes, set())


def _with_members(value: object, names: list[str], seen: set[int]) -> Iterator[object]:
    """Yield a value, and if it is a module of yours, what it has under these names."""
    yield value
    if type(value) is ModuleType and is_yours(value.__name__) and id(value) not in seen:
        seen.add(id(value))
        for name in names:
            yield from _with_members(vars(value).get(name), names, seen)


@lru_cache(maxsize=4096)
def global_names(code: CodeType) -> frozenset[str]:
    """Return the global names that a function uses, also in the functions inside it."""
    steps = [step for inner in with_inner(code) for step in dis.get_instructions(inner)]
    return frozenset(str(step.argval) for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
