"""Calls a function as soon as a module has been imported, and before the importer can use it."""

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Context = Callable[[], AbstractContextManager[object]]


class NotifyingLoader:
    """Loads a module with another loader and inside a context, and then calls a function with it."""

    def __init__(self, loader: Any, then: Callable[[ModuleType], None], during: Context = nullcontext) -> None:
        self._loader, self._then, self._during = loader, then, during

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__
        module.__loader__ = module.__spec__.loader = self._loader
        with self._during():
            self._loader.exec_module(module)
        self._then(module)


def after_import(name: str, function: Callable[[], None]) -> None:
    """If the module is there already, call the function now. Otherwise, it is called once, however often you ask."""
    if name in sys.modules:
        function()
    elif (finder := _Finder(name, function)) not in sys.meta_path:
        sys.meta_path.insert(0, finder)


def during_import(name: str, context: Context) -> None:
    """If this module is imported later, that happens inside a context."""
    sys.meta_path.insert(0, _Finder(name, lambda: None, context))


@dataclass(frozen=True)
class _Finder:
    name: str
    function: Callable[[], None]
    during: Context = nullcontext

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self.name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                loader: Any = NotifyingLoader(spec.loader, self._finish, self.during)
                spec.loader = loader
                return spec
        return None

    def _finish(self, _: ModuleType) -> None:
        sys.meta_path.remove(self)
        self.function()
