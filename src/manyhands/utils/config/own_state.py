"""Puts back the state that your code keeps in its variables and objects, so that calling it leaves no trace."""

from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from io import IOBase
from operator import attrgetter, is_
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from manyhands.utils import seeds
from manyhands.utils.config.own_code import is_yours
from manyhands.utils.config.reachable import enclosed_by, global_names, globals_of, is_own_function, reachable

MOST_BYTES = 2**28
"""of all tensors and arrays whose values are put back. The smallest come first, because the others may be data"""
_MOST_ENTRIES = 200
"""of a collection, in which further collections are looked for"""
_Cached = type(cache(print))
_DICTS, _SEQUENCES = (dict, defaultdict, OrderedDict, Counter), (list, deque, set)


@contextmanager
def keeping_state(*roots: object) -> Iterator[list[Any]]:
    """After the block, all variables, attributes, collections and tensors that the roots lead to are as before.

    Yields their random generators, for `seeds.borrowed`. It leaves alone what the objects of libraries hold, apart from
    PyTorch's layers, optimizers and schedulers.
    """
    values = reachable(*roots)
    for kind in (LRScheduler, Optimizer):  # a scheduler leads to its optimizer
        if attributes := [vars(value) for value in values if issubclass(type(value), kind)]:
            values = reachable(*values, *attributes)
    with ExitStack() as restorers:
        keeper = _Keeper(restorers)
        for function in filter(is_own_function, values):
            keeper.keep_variables(function)
        for value in values:
            keeper.keep_object(value)
        keeper.keep_values(values)
        yield seeds.generators_among(values)


def leads_to_iterator(*roots: object) -> bool:
    """Whether they lead to one that `keeping_state` cannot put back, such as a generator or ``cycle(loader)``.

    An open file does not count, because it is usually a log, or is read at a given position.
    """
    iterators = [type(value) for value in reachable(*roots) if hasattr(type(value), "__next__")]
    return any(not (issubclass(kind, IOBase) or is_yours(str(kind.__module__))) for kind in iterators)


class _Keeper:
    def __init__(self, restorers: ExitStack) -> None:
        self._later, self._seen = restorers.callback, set[int]()

    def keep_variables(self, function: FunctionType) -> None:
        used, enclosed = globals_of(function), enclosed_by(function)
        self._later(_restore_globals, function, used)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if name in enclosed:
                self._later(setattr, cell, "cell_contents", enclosed[name])
        for value in (
            *used.values(),
            *enclosed.values(),
            function.__defaults__,
            function.__kwdefaults__,
            vars(function),
        ):
            self._keep_collection(value)

    def keep_object(self, value: Any) -> None:
        kind = type(value)
        if kind is _Cached:
            self._later(_clear_if_filled, value, value.cache_info().currsize)
        elif issubclass(kind, type) or kind is ModuleType:
            if is_yours(str(value.__name__ if kind is ModuleType else value.__module__)):
                members = {name: member for name, member in vars(value).items() if not name.startswith("__")}
                self._later(_restore_members, value, members)
                self._keep_collection(tuple(members.values()))
        elif issubclass(kind, SimpleNamespace | Namespace | Optimizer | LRScheduler) or is_yours(str(kind.__module__)):
            with suppress(AttributeError):
                self._keep_collection(object.__getattribute__(value, "__dict__"))

    def keep_values(self, values: list[Any]) -> None:
        tensors = [value for value in values if type(value) in (torch.Tensor, torch.nn.Parameter)]
        arrays = [value for value in values if type(value) is np.ndarray and value.dtype != object]
        left = MOST_BYTES
        for array in sorted(
            [*arrays, *(one for one in tensors if one.layout == torch.strided)], key=attrgetter("nbytes")
        ):
            if (left := left - array.nbytes) >= 0:
                copy = array.copy() if isinstance(array, np.ndarray) else array.detach().clone()
                self._later(_restore_values, array, copy)

    def _keep_collection(self, value: Any) -> None:
        kind = type(value)
        if kind not in (*_DICTS, *_SEQUENCES, tuple) or (kind is not tuple and id(value) in self._seen):
            return
        entries = list(value.values() if kind in _DICTS else value)
        if kind is not tuple:
            self._seen.add(id(value))
            self._later(_restore_entries, value, list(value) if kind in _DICTS else None, entries)
        for entry in entries[:_MOST_ENTRIES]:
            self._keep_collection(entry)


def _restore_entries(collection: Any, keys: list[Any] | None, entries: list[Any]) -> None:
    now = collection if keys is None else collection.values()
    if len(collection) == len(entries) and all(map(is_, now, entries)):
        return
    collection.clear()
    if keys is not None:
        for key, entry in zip(keys, entries, strict=True):
            collection[key] = entry
    elif isinstance(collection, set):
        collection.update(entries)
    else:
        collection.extend(entries)


def _restore_globals(function: FunctionType, used: dict[str, Any]) -> None:
    for name in global_names(function.__code__) - used.keys():
        function.__globals__.pop(name, None)
    function.__globals__.update(used)


def _clear_if_filled(function: Any, entries: int) -> None:
    if function.cache_info().currsize > entries:
        function.cache_clear()


def _restore_members(owner: Any, members: dict[str, Any]) -> None:
    """Restore those of a class or a module. A module keeps new ones, which may be modules that were imported."""
    for name in vars(owner).keys() - members.keys() if isinstance(owner, type) else ():
        if not name.startswith("__"):
            delattr(owner, name)
    for name, member in members.items():
        if vars(owner).get(name) is not member:
            setattr(owner, name, member)


def _restore_values(array: Any, values: Any) -> None:
    with suppress(RuntimeError, ValueError), torch.no_grad():  # it has no values, or cannot be written
        if not (array == values).all():
            array[...] = values
