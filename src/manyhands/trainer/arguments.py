"""The values that your objects were made with, such as the 2 in ``FocalLoss(gamma=2)``. No code shows them.

They are the arguments of a ``partial``, the variables of a closure, and the attributes in which an object keeps the
arguments of its class. A run must be able to continue after your objects have been used, and on another machine. So
these do not count: other attributes, lists and dictionaries that an object could fill, paths, and the device or rank.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields
from enum import Enum
from functools import cache, partial
from numbers import Number
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from manyhands.utils.config.own_code import is_of_package, is_yours
from manyhands.utils.config.reachable import enclosed_by
from manyhands.utils.config.variables import OF_THE_PROCESS

if TYPE_CHECKING:
    from torch import nn

_LARGEST = 100_000
"""numbers in a tensor that counts; larger ones are data or weights"""
_first_numbers: WeakKeyDictionary[FunctionType, dict[str, Any]] = WeakKeyDictionary()
"""in each closure, because a function may count its calls there"""


def of_function(function: object, *, keeps_no_log: bool = False) -> list[str]:
    """The values in a function or a callable object, as texts.

    ``keeps_no_log``: it only makes something, so its lists and dictionaries of plain values are settings too.
    """
    return list(_Reader(collections=keeps_no_log).texts(function))


def of_model(make: object, model: "nn.Module") -> list[str]:
    """The values in a model's factory and in its modules, as texts. Tensors are weights, which count elsewhere."""
    reader = _Reader(tensors=False)
    modules = [text for name, one in model.named_modules() for text in reader.named(_attributes(one), f"{name}.")]
    return [*modules, *reader.texts(make, opens_modules=False)]


def beside_fields(part: Any) -> list[str]:
    """The attributes of your strategy, or of another part of a specification, that are not among its options."""
    if is_of_package(type(part)):
        return []
    options = {one.name for one in fields(part)}
    return list(_Reader().named({name: one for name, one in _attributes(part).items() if name not in options}))


class _Reader:
    def __init__(self, *, tensors: bool = True, collections: bool = False) -> None:
        self._tensors, self._collections = tensors, collections
        self._seen: dict[int, object] = {}

    def named(self, values: Mapping[str, Any], prefix: str = "", *, opens_modules: bool = True) -> Iterator[str]:
        for name in sorted(values.keys() - OF_THE_PROCESS):
            yield from (f"{prefix}{name}={text}" for text in self.texts(values[name], opens_modules=opens_modules))

    def texts(self, value: Any, *, opens_modules: bool = True) -> Iterator[str]:
        if isinstance(value, str):
            yield from [value] if "/" not in value and "\\" not in value else []
        elif isinstance(value, Number | Enum):
            yield str(value)
        elif isinstance(value, tuple):
            yield from self.named({str(place): one for place, one in enumerate(value)}, opens_modules=opens_modules)
        elif self._collections and isinstance(value, list | dict):
            pairs = value.items() if isinstance(value, dict) else enumerate(value)
            yield from self.named({str(key): one for key, one in pairs if isinstance(one, Number | str | tuple)})
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            name, inside = self._parts(value, opens_modules)
            yield from filter(None, [name])
            yield from self.named(inside, opens_modules=opens_modules)

    def _parts(self, value: Any, opens_modules: bool) -> tuple[str, Mapping[str, Any]]:
        """A text for the value itself, if it needs one, and the values in it."""
        import numpy as np
        import torch

        if isinstance(value, torch.Tensor | np.ndarray):
            is_dense = isinstance(value, np.ndarray) or (value.layout == torch.strided and not value.is_meta)
            counts = self._tensors and is_dense and value.dtype != object and np.prod(value.shape) <= _LARGEST
            return str(value.tolist()) if counts else "", {}
        if isinstance(value, torch.optim.Optimizer):
            groups = [{name: one for name, one in group.items() if one is not False} for group in value.param_groups]
            options = {f"{place}.{name}": one for place, group in enumerate(groups) for name, one in group.items()}
            return type(value).__name__, options
        if isinstance(value, partial) and _is_ours(value.func):  # a task holds your optimizer objects like this
            return "", {"": _fixed(value.args[0])} if value.args and _is_optimizer(value.args[0]) else {}
        if isinstance(value, partial):
            given = {"": value.func} | {str(place): one for place, one in enumerate(value.args)} | value.keywords
            return "", {name: _fixed(one) for name, one in given.items()}
        if isinstance(value, MethodType):
            return "", {"": value.__self__}
        if isinstance(value, type | FunctionType | BuiltinFunctionType):
            module = value.__module__ or "builtins"
            if is_yours(module):
                return "", _closure(value) if isinstance(value, FunctionType) else {}
            return "" if _is_ours(value) else value.__name__, {}
        if not callable(value) or is_of_package(type(value)):
            return "", {}
        if isinstance(value, torch.nn.Module) and not opens_modules:
            return "", {}
        has_weights = isinstance(value, torch.nn.Module) and next(value.parameters(), None) is not None
        name = "" if is_yours(type(value).__module__) else type(value).__name__
        return name, _attributes(value, with_children=not has_weights)


def _fixed(given: Any) -> Any:
    """A list of numbers or of optimizers as a tuple, so that it counts."""
    is_setting = isinstance(given, list) and (all(isinstance(one, Number) for one in given) or _is_optimizer(given))
    return tuple(given) if is_setting else given


def _is_ours(code: object) -> bool:
    return str(getattr(code, "__module__", "")).partition(".")[0] == "manyhands"


def _is_optimizer(given: Any) -> bool:
    return all(hasattr(one, "param_groups") for one in (given if isinstance(given, list | tuple) else [given]))


def _closure(function: FunctionType) -> dict[str, Any]:
    """The defaults of a function and the variables of its closure."""
    values = {"defaults": function.__defaults__, **(function.__kwdefaults__ or {}), **enclosed_by(function)}
    numbers = {name: one for name, one in values.items() if isinstance(one, Number)}
    return values | _first_numbers.setdefault(function, numbers)


def _attributes(owner: Any, *, with_children: bool = False) -> dict[str, Any]:
    """The attributes that are named after the parameters of an object's class. Those of a library's class count only
    if they differ from the defaults, so that a new version of it changes nothing."""
    kind: type = type(owner)
    values = dict(getattr(owner, "__dict__", {}))
    if with_children:
        for kept in ("_buffers", "_modules"):
            values.update(values.get(kept, {}).items())  # those of TorchScript are no dictionaries
    if is_yours(kind.__module__):
        parameters = {name for base in kind.__mro__ for name in _defaults(base)}
        return {name: one for name, one in values.items() if name.lstrip("_") in parameters}
    defaults = {} if is_of_package(kind) else _defaults(kind)
    return {
        name: values[name]
        for name, default in defaults.items()
        if name in values and not (type(values[name]) is type(default) and values[name] == default)
    }


@cache
def _defaults(kind: type) -> dict[str, Any]:
    with suppress(TypeError, ValueError):  # it is compiled
        return {name: one.default for name, one in inspect.signature(kind).parameters.items()}
    return {}
