"""The texts of code that no file defines by name, such as that of a notebook or a prompt."""

import ast
import dataclasses
import dis
import inspect
import reprlib
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from manyhands.utils.config import syntax
from manyhands.utils.config.loaded_source import loaded_text, own_file, present_text
from manyhands.utils.config.own_code import is_yours, without_addresses
from manyhands.utils.config.reachable import global_names

Code = type | Callable[..., Any]
_PLAIN = (bool, int, float, complex, str, bytes, type(None))
_WRAPPED = ("__wrapped__", "__func__", "fget", "fset")
"""where static methods, properties and cached functions have the function itself"""
_OF_DATACLASSES = ("<string>", dataclasses.__file__, reprlib.__file__)
"""files of the methods that ``dataclass`` makes; since Python 3.13, ``reprlib`` wraps one of them"""


class TypedCode:
    """The texts of functions and classes that a module without a file defines, and the values that they use."""

    def __init__(self, module: str) -> None:
        self.module = module
        self.texts: list[str] = []
        self.imported: list[Code] = []
        """classes and functions of yours from other modules"""
        self.modules: list[ModuleType] = []
        """of yours"""
        self._seen: dict[int, object] = {}

    def add(self, value: Any) -> None:
        """Add a value, and all that it consists of or uses."""
        if isinstance(value, _PLAIN):
            self.texts.append(repr(value))
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            self._add_new(value)

    def _add_new(self, value: Any) -> None:
        wrapped = [inside for name in _WRAPPED if (inside := getattr(value, name, None)) is not None]
        if isinstance(value, ModuleType):
            self.modules += [value] if getattr(value, "__file__", None) and is_yours(value.__name__) else []
        elif isinstance(value, type | FunctionType):
            if value.__module__ not in (self.module, None):  # None: made for a class outside of sys.modules
                self.imported += [value] if is_yours(value.__module__) else []
            elif isinstance(value, type):
                self._add_class(value)
            else:
                self._add_function(value)
        elif wrapped:
            self._add_all(wrapped)
        elif isinstance(value, partial):
            self._add_all([value.func, value.args, value.keywords])
        elif isinstance(value, cached_property):
            self.add(value.func)
        elif isinstance(value, dict):
            self._add_all([one for pair in value.items() for one in pair])
        elif isinstance(value, list | tuple):
            self._add_all(value)
        elif isinstance(value, set | frozenset):
            self.texts.append(str(sorted(map(repr, value))))
        elif hasattr(value, "tolist"):  # a tensor or an array
            self.texts += [str(value.dtype), str(value.tolist())]
        elif is_yours(type(value).__module__):
            self.add(type(value))
            self.add(getattr(value, "__dict__", {}))
        else:
            self.texts.append(without_addresses(repr(value)))

    def _add_all(self, values: Sequence[Any]) -> None:
        self.texts.append(f"{len(values)} values")
        for value in values:
            self.add(value)

    def _add_class(self, code: type) -> None:
        for base in code.__bases__:
            self.add(base)
        for name, value in vars(code).items():
            if name[:2] != "__" or isinstance(value, FunctionType):
                self.texts.append(name)
                self.add(value)

    def _add_function(self, function: FunctionType) -> None:
        if is_generated(function):
            return
        try:
            source = textwrap.dedent(_source_of(function))
            self.texts.append(ast.unparse(WithoutDocstrings().visit(syntax.parse(source))))
        except SyntaxError:  # part of a statement, such as a lambda
            self.texts.append(source)
        except OSError:  # from a prompt or the standard input
            self.texts += instructions(function.__code__)
            self._add_all([function.__defaults__, function.__kwdefaults__])
        for name in sorted(global_names(function.__code__) & function.__globals__.keys()):
            self.texts.append(name)
            self.add(function.__globals__[name])
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it has no value yet
                self.add(cell.cell_contents)


def _source_of(function: FunctionType) -> str:
    """Like ``inspect.getsource``, but from the text that Python has loaded."""
    text = text_with(function)
    if text is None or text == present_text(Path(function.__code__.co_filename)):
        return inspect.getsource(function)
    lines = decode_source(text).splitlines(keepends=True)
    return "".join(inspect.getblock(lines[function.__code__.co_firstlineno - 1 :]))


def instructions(code: CodeType) -> Iterator[str]:
    """What a function without a text does, for this version of Python."""
    yield str(code.co_varnames)
    for step in dis.get_instructions(code):
        if isinstance(step.argval, CodeType):
            yield from instructions(step.argval)
        else:
            values = sorted(map(repr, step.argval)) if isinstance(step.argval, frozenset) else step.argrepr
            yield f"{step.opname} {values}"


def text_with(function: FunctionType) -> bytes | None:
    """Return the loaded text of the file from which a function was compiled; None if that is no file of yours."""
    file = own_file(function.__globals__)
    return loaded_text(function.__globals__) if file and file.name == Path(function.__code__.co_filename).name else None


class WithoutDocstrings(ast.NodeTransformer):
    """Removes docstrings."""

    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) else node


def is_generated(function: FunctionType) -> bool:
    """Whether a method was made by ``dataclass``."""
    return function.__code__.co_filename in _OF_DATACLASSES and function.__name__.startswith("__")
