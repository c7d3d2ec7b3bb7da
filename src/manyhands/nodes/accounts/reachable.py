"""Finds the memory that a strategy's objects keep alive, by following their references as the garbage collector does.

So it does not matter where a strategy keeps a tensor. The result depends neither on the machine, nor on the moment at
which Python frees garbage. The walk asks for types, and never the objects themselves, so none of your code runs.
"""

import gc
from array import array
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from manyhands.nodes.message import Message
from manyhands.nodes.pending import PendingCollective
from manyhands.utils.user_code.own_code import is_of_package, is_yours

_EMPTY = frozenset({int, float, bool, str, type(None), range, slice, CodeType, FrameType, torch.dtype, torch.device})
_NUMBERS = frozenset({int, float})
_COMPRESSED = torch.sparse_csr, torch.sparse_csc, torch.sparse_bsr, torch.sparse_bsc
MANY = 256
"""the length from which a list of numbers, or a string of bytes, counts"""


class MemoryBlock(NamedTuple):
    """A piece of memory, which all its views share."""

    owner: object
    """the storage of a tensor, an array, or a sequence of numbers"""
    size: int
    """bytes"""


def blocks_of(tensor: Tensor) -> Iterator[MemoryBlock]:
    """Yield the memory that a tensor keeps alive. For a view, that is more than its own numbers."""
    if tensor.is_sparse:
        yield from blocks_of(tensor._indices())
        yield from blocks_of(tensor._values())
    elif tensor.layout in _COMPRESSED:
        yield from blocks_of(tensor.values())
    elif torch._C._has_storage(tensor):
        storage = tensor.untyped_storage()
        yield MemoryBlock(storage, storage.nbytes())


class ReferenceWalk:
    """Follows references, and visits each object once, also over several calls of `blocks`."""

    def __init__(self, skipped: Mapping[int, object] | None = None) -> None:
        self.visited = dict(skipped or {})
        """the objects by id. They stay alive meanwhile, so that no other object gets that id"""

    def blocks(self, roots: Iterable[object]) -> list[MemoryBlock]:
        """Return the memory that can be reached from the ``roots``. Several tensors may have the same block."""
        waiting: list[Any] = list(roots)
        found: list[MemoryBlock] = []
        with torch._C.DisableTorchFunction():
            while waiting:
                kind = type(value := waiting.pop())
                if kind in _EMPTY or id(value) in self.visited:
                    continue
                self.visited[id(value)] = value
                if issubclass(kind, Tensor):
                    found += blocks_of(value)
                    waiting += [value.grad if value.is_leaf else value.grad_fn, *vars(value).values()]
                elif size := _plain_bytes(value):
                    found.append(MemoryBlock(value, size))
                else:
                    waiting += _references(value)
        return found


def _plain_bytes(value: Any) -> int:
    """The bytes of numbers that are in no tensor; 0 for anything else."""
    kind = type(value)
    if kind is torch.UntypedStorage:
        return int(value.nbytes())
    if issubclass(kind, np.ndarray):
        return int(value.nbytes) if value.base is None and value.dtype != object else 0
    if kind in (bytes, bytearray, array) and len(value) >= MANY:
        return memoryview(value).nbytes
    if kind in (list, tuple) and len(value) >= MANY and _NUMBERS.issuperset(map(type, value)):
        return 8 * len(value)
    return 0


def _references(value: Any) -> Iterable[object]:
    """What an object refers to, without the insides of libraries and clusters, which lead to all other nodes."""
    kind = type(value)
    if issubclass(kind, np.ndarray):
        return [value.base, *(value.flat if value.dtype == object else ())]
    if kind is ModuleType:
        return _members(value) if _is_own(vars(value).get("__name__")) else ()
    if issubclass(kind, type):
        return [*_members(value), *value.__bases__] if _is_own(value.__module__) else ()
    if kind is FunctionType:
        return _used_by(value)
    if hasattr(kind, "next_functions"):  # a node of an autograd graph
        return [*(earlier for earlier, _ in value.next_functions), *_saved_by(value)]
    if kind is PendingCollective:
        return [] if value in value._started else [value._result]  # the node counts those that are under way
    if is_of_package(kind) and kind is not Message and not kind.__module__.startswith("manyhands.strategies."):
        return _added_attributes(value)
    return () if issubclass(kind, ModuleType) else gc.get_referents(value)


def _is_own(module: str | None) -> bool:
    return not module or is_yours(module)


def _members(value: type | ModuleType) -> list[object]:
    return [member for name, member in vars(value).items() if not name.startswith("__")]


def _used_by(function: FunctionType) -> list[object]:
    """The closure of a function; for your own also its defaults, its attributes, and the globals that it names."""
    if (function.__module__ or "").startswith("manyhands."):
        return [vars(function).get("__wrapped__")]
    if not _is_own(function.__module__):
        return [function.__closure__]
    names, scope = _names_in(function.__code__), function.__globals__
    named = [scope[name] for name in (scope if "globals" in names else names) if name in scope]
    return [function.__closure__, function.__defaults__, function.__kwdefaults__, vars(function), *named]


@cache
def _names_in(code: CodeType) -> tuple[str, ...]:
    inner = [name for constant in code.co_consts if isinstance(constant, CodeType) for name in _names_in(constant)]
    return (*code.co_names, *inner)


def _added_attributes(value: object) -> list[object]:
    """What a strategy has attached to one of our dataclasses, such as its node or a batch."""
    kind = type(value)
    if (declared := getattr(kind, "__dataclass_fields__", None)) is None:
        return []
    attributes = getattr(value, "__dict__", {})
    return [attributes[name] for name in attributes if name not in declared and not hasattr(kind, name)]


def _saved_by(step: Any) -> Iterator[object]:
    """The tensors that a step of an autograd graph keeps for its backward pass."""
    kind: type = type(step)
    for name in _saving(kind):
        try:
            saved = getattr(step, name)
        except RuntimeError:  # the backward pass has freed them
            continue
        yield from (one.data for one in (saved if isinstance(saved, tuple) else [saved]) if one is not None)


@cache
def _saving(kind: type) -> list[str]:
    return [name for name in dir(kind) if name.startswith("_raw_saved_")]
