"""Sends your objects to other processes, also those that no file defines: lambdas, and classes of a notebook."""

import pickle
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from io import BytesIO
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any

import cloudpickle
import numpy as np
import torch
from torch import UntypedStorage
from torch.storage import TypedStorage

from manyhands.tasks.shapes import hooks_on, with_hooks
from manyhands.utils.errors import UserError, brief
from manyhands.utils.files.mapped_arrays import mapping_of, remapped
from manyhands.utils.machine.shared_memory import room_for_tensors
from manyhands.utils.user_code.loaded_source import is_edited, own_file
from manyhands.utils.user_code.own_code import is_yours
from manyhands.utils.user_code.own_files import loaded_files
from manyhands.utils.user_code.signatures import settle_annotations

LARGE = 2**16
"""bytes from which on processes share the memory of a tensor"""
MOST_SHARED = 200
"""each is an open file, and a new process can be given 256 of them"""
_Cached = type(lru_cache(print))


@dataclass(frozen=True)
class Payload:
    """A value as multiprocessing can send it, to any number of processes. They share its large tensors if they can."""

    pickled: bytes
    memory: tuple[UntypedStorage | bytes, ...]
    """of its tensors"""

    @classmethod
    def of(cls, value: Any, *, known: Collection[str] = ()) -> "Payload":
        """Raises UserError, which names the object, if a part of the value cannot be sent.

        ``known``: functions and classes of the program that the receivers have, too. If they cannot be sent with all
        that they use, such as an open file, their names are enough.
        """
        try:
            return _Packer().pack(value)
        except Exception:
            check_sendable(value, known)
            return _Packer(known).pack(value)

    def open(self) -> Any:
        """A copy of the value."""
        return _Opener(self).load()


class _Packer(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles code that cannot be imported as a whole, and keeps the memory of tensors apart.

    ``known``: functions and classes of the program of which it sends only the names.
    """

    def __init__(self, known: Collection[str] = ()) -> None:
        self.file = BytesIO()
        super().__init__(self.file, pickle.HIGHEST_PROTOCOL)
        self.known = known
        self.storages: dict[int, tuple[int, UntypedStorage]] = {}

    @cached_property
    def edited_file(self) -> Path | None:
        """A file from which another process would import other code than this one runs."""
        return next((file for file, module in loaded_files().items() if is_edited(vars(module))), None)

    def pack(self, value: Any) -> Payload:
        self.dump(value)
        storages = [storage.cpu() for _, storage in self.storages.values()]  # type: ignore[no-untyped-call]
        shared = set(map(id, _worth_sharing(storages)))
        return Payload(self.file.getvalue(), tuple(one if id(one) in shared else _bytes(one) for one in storages))

    def persistent_id(self, value: Any) -> tuple[int, torch.dtype | None, str] | None:
        if not isinstance(value, TypedStorage | UntypedStorage):
            return None
        storage, dtype = (value._untyped_storage, value.dtype) if isinstance(value, TypedStorage) else (value, None)
        place, _ = self.storages.setdefault(storage._cdata, (len(self.storages), storage))
        return place, dtype, str(storage.device)

    def reducer_override(self, value: Any) -> Any:
        if type(value) is torch.nn.Parameter and any(hooks := hooks_on(value)):
            return with_hooks, (torch.nn.Parameter(value.data, value.requires_grad), hooks)
        if isinstance(value, np.memmap) and (mapped := mapping_of(value)):
            return remapped, mapped
        if isinstance(value, FunctionType):
            settle_annotations(value)
        if isinstance(value, type | FunctionType | _Cached):
            named: Any = value
            local = "<" in named.__qualname__
            if named.__module__ == "__main__" and named.__qualname__.partition(".")[0] in self.known and not local:
                return NotImplemented
            if isinstance(value, _Cached) and (named.__module__ == "__main__" or local):
                return _cached, (named.__wrapped__, named.cache_parameters())
            is_imported = named.__module__ != "__main__" and named.__module__ in sys.modules
            is_outdated = is_imported and is_yours(named.__module__) and self.edited_file
            if is_outdated or not _can_be_imported(named.__module__):
                cloudpickle.register_pickle_by_value(sys.modules[named.__module__])
        return super().reducer_override(value)


def _worth_sharing(storages: Sequence[UntypedStorage]) -> Iterator[UntypedStorage]:
    """The largest ones that fit. A container may have only 64 MB of shared memory."""
    room = room_for_tensors()
    for storage in sorted(storages, key=UntypedStorage.nbytes, reverse=True)[:MOST_SHARED]:
        needed = 0 if storage.is_shared() else storage.nbytes()
        if storage.nbytes() >= LARGE and needed <= room:
            room -= needed
            yield storage


def _can_be_imported(name: str) -> bool:
    """False for a module of yours that an import would not find, or in whose place it would find a namesake.

    pytest can load its tests from outside ``sys.path``, and the folder of a task's file comes first there.
    """
    if name == "__main__" or not getattr(sys.modules.get(name), "__file__", None) or not is_yours(name):
        return True
    package = name.partition(".")[0]
    specs = (finder.find_spec(package, None) for finder in sys.meta_path if hasattr(finder, "find_spec"))
    if not (spec := next(filter(None, specs), None)):
        return False
    file = own_file(getattr(sys.modules.get(package), "__dict__", {}))
    return not (file and spec.origin) or Path(spec.origin).resolve() == file


def _bytes(storage: UntypedStorage) -> bytes:
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage).numpy().tobytes()


def _cached(function: FunctionType, options: dict[str, Any]) -> Any:
    return lru_cache(**options)(function)


class _Opener(pickle.Unpickler):
    def __init__(self, payload: Payload) -> None:
        super().__init__(BytesIO(payload.pickled))
        self.memory = payload.memory
        self.storages: dict[int, UntypedStorage] = {}

    def persistent_load(self, key: tuple[int, torch.dtype | None, str]) -> Any:
        place, dtype, device = key
        if place not in self.storages:
            if isinstance(memory := self.memory[place], bytes):
                memory = UntypedStorage.from_buffer(memory, dtype=torch.uint8)
            self.storages[place] = memory if device == "cpu" else memory.to(device=torch.device(device))
        storage = self.storages[place]
        return TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True) if dtype else storage  # type: ignore[no-untyped-call]


# ---- what cannot be sent


class _Watcher(_Packer):
    """Remembers all that it has begun to pickle."""

    def __init__(self, known: Collection[str]) -> None:
        super().__init__(known)
        self.seen: list[Any] = []

    def persistent_id(self, value: Any) -> Any:
        self.seen.append(value)
        return super().persistent_id(value)


def check_sendable(value: Any, known: Collection[str] = ()) -> None:
    """Raise UserError, which names the object and where it is, if a part of a value cannot be sent."""
    watcher = _Watcher(known)
    try:
        watcher.dump(value)
    except UserError:  # an object has said itself what to do
        raise
    except Exception as error:
        problem = f"{_name_of_last(watcher.seen)} cannot be sent to other processes ({brief(error)})"
        advice = "create it where it is used, or use a simulated cluster on this machine"
        if edited := watcher.edited_file:
            advice += f". A restart may be enough: your loaded code is sent because {edited.name} has changed"
        raise UserError(f"{problem}: {advice}") from None


def _name_of_last(seen: Sequence[Any]) -> str:
    """``Net.lock, a lock,``: the last of the objects, by its name in an earlier one."""
    kind, parts = type(seen[-1]).__name__, {id(seen[-1])}
    for holder in reversed(seen):
        for name, part in _named_parts(holder):
            if id(part) in parts:
                return f"{name}, an object of type {kind},"
        if isinstance(holder, dict | list | tuple | set):
            inside = holder.values() if isinstance(holder, dict) else holder
            parts |= set() if parts.isdisjoint(map(id, inside)) else {id(holder)}
    return f"an object of type {kind}"


def _named_parts(holder: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(holder, FunctionType):
        code = holder.__code__
        where = f"of {holder.__name__} ({code.co_filename}, line {code.co_firstlineno})"
        for name, cell in zip(code.co_freevars, holder.__closure__ or (), strict=True):
            with suppress(ValueError):  # it has no value yet
                yield f"the variable {name} {where}", cell.cell_contents
        for name in holder.__globals__.keys() & code.co_names:
            yield f"the variable {name} {where}", holder.__globals__[name]
    elif not isinstance(holder, MethodType) and hasattr(holder, "__dict__"):
        owner = holder.__name__ if isinstance(holder, type) else type(holder).__name__
        yield from ((f"{owner}.{name}", part) for name, part in list(vars(holder).items()))
