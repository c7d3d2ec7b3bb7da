"""Finds the settings that your code reads by name, such as ``args.clip``, ``CONFIG["gamma"]`` or ``self.margin``.

A step cannot show those that take effect only later, or that only a strategy uses. What the code assigns or fills while
it runs is state, and no setting. Neither are paths, times and the place of a process, which differ between commands.
"""

import dis
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import Enum
from functools import lru_cache
from itertools import pairwise
from math import inf
from numbers import Integral, Real
from types import CodeType
from typing import Any, NamedTuple

from manyhands.utils.config.own_code import is_yours
from manyhands.utils.config.reachable import enclosed_by, globals_of, own_functions, reachable, with_inner

OF_THE_PROCESS = ("device", "rank", "local_rank", "training")
_MOST_ENTRIES = 100
"""of a setting. More are data"""
_EARLIEST_TIME = 1e9
"""seconds since 1970"""
_DEEPEST = 5
"""names in a path such as ``self.config.loss.weight``"""
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST", "LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST", "STORE_FAST_LOAD")
_CONSTRUCTORS = ("__init__", "__post_init__")


def settings_read_by(*roots: object) -> dict[str, list[str]]:
    """Return the values of each setting that the code of these objects reads, as texts, by the way to it."""
    functions = own_functions(*roots)
    uses = _Uses.of(function.__code__ for function in functions)
    found: defaultdict[str, set[str]] = defaultdict(set)

    def follow(path: tuple[str, ...], name: str, value: object) -> None:
        if name in uses.assigned or name in OF_THE_PROCESS or len(path) > _DEEPEST:
            return
        members = {member: _member(value, member) for member in uses.members.get(name, ())}
        members = {member: inner for member, inner in members.items() if inner is not None}
        is_filled = isinstance(value, list | dict) and name in uses.filled
        if not (members or is_filled) and (text := _text(value)):
            found[".".join(path)].add(text)
        for member, inner in members.items():
            follow((*path, member), member, inner)

    for function in functions:
        for name, value in (globals_of(function) | enclosed_by(function)).items():
            follow((name,), name, value)
    for value in reachable(*roots):
        if is_yours(str(type(value).__module__)):
            follow((type(value).__name__,), "self", value)
    return {path: sorted(texts) for path, texts in sorted(found.items())}


@contextmanager
def keeping_counters(*roots: object) -> Iterator[None]:
    """Afterwards, the global and enclosing whole numbers of these objects' functions have their values back."""
    spaces: list[Any] = []
    cells = []
    for function in own_functions(*roots):
        enclosed = enclosed_by(function)
        spaces += [function.__globals__, *globals_of(function).values(), *enclosed.values()]
        named_cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        cells += [(cell, enclosed[name]) for name, cell in named_cells if type(enclosed.get(name)) is int]
    entries = [(space, key, value) for space in spaces for key, value in _entries(space) if type(value) is int]
    try:
        yield
    finally:
        for cell, value in cells:
            cell.cell_contents = value
        for space, key, value in entries:
            with suppress(IndexError):
                space[key] = value


def _entries(space: object) -> Iterable[tuple[Any, object]]:
    if type(space) is dict:
        return list(space.items())
    return enumerate(space) if type(space) is list and len(space) == 1 else ()


def _member(owner: Any, name: str) -> object:
    """Return an entry or an attribute without running a property; None if there is none, or if it is a method."""
    if inspect.ismodule(owner) and not is_yours(owner.__name__):
        return None
    with suppress(Exception):  # the mapping of a library may resolve references
        if isinstance(owner, Mapping) and name in owner:
            return owner[name]
    for stored in (name, f"_{name}"):
        value = inspect.getattr_static(owner, stored, None)
        if value is not None and not hasattr(type(value), "__get__"):
            return value
    return None


def _text(value: Any) -> str:
    """Return the text of a setting; an empty one for anything else."""
    if isinstance(value, str):
        return repr(value) if "/" not in value and "\\" not in value else ""
    if isinstance(value, Enum):
        return str(value)
    if isinstance(value, Real) and _EARLIEST_TIME < float(value) < inf:
        return ""
    if isinstance(value, Integral):
        return str(int(value))
    if isinstance(value, Real):
        return f"{float(value):.7g}"  # a computed one may end differently on another machine
    if isinstance(value, tuple | list | dict) and len(value) <= _MOST_ENTRIES:
        entries = value.items() if isinstance(value, dict) else enumerate(value)
        texts = [f"{key!r}: {text}" for key, entry in entries if key not in OF_THE_PROCESS and (text := _plain(entry))]
        return ", ".join(texts)
    return ""


def _plain(entry: object) -> str:
    return "" if isinstance(entry, list | dict) else _text(entry)


class _Uses(NamedTuple):
    """What some functions do with names, be they of variables, of attributes or of entries."""

    members: dict[str, set[str]]
    """the names that are read directly after each name"""
    assigned: set[str]
    filled: set[str]
    """the names of what may be changed in place"""

    @classmethod
    def of(cls, codes: Iterable[CodeType]) -> "_Uses":
        uses = cls(defaultdict(set), set(), set())
        for code in codes:
            for inner in with_inner(code):
                uses._add(_steps(inner), is_constructor=code.co_name in _CONSTRUCTORS)
        return uses

    def _add(self, steps: list[tuple[str, str]], *, is_constructor: bool) -> None:
        stores_entries = any(operation == "STORE_SUBSCR" for operation, _ in steps)
        for (operation, name), (following, member) in pairwise(steps):
            if operation.startswith(_LOADS) and name:
                if following.startswith(("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST")) and member:
                    self.members[name].add(member)
                if stores_entries or following.startswith(("LOAD_ATTR", "LOAD_METHOD")):
                    self.filled.add(name)
            stores_entry = operation == "LOAD_CONST" and following in ("STORE_SUBSCR", "COPY")
            if not is_constructor and (stores_entry or operation in ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR")):
                self.assigned.add(name)


@lru_cache(maxsize=4096)
def _steps(code: CodeType) -> list[tuple[str, str]]:
    """Return the operation of each instruction, and the name that it has, if any. A subscript follows from its key."""
    steps = []
    for step in dis.get_instructions(code):
        is_subscript = step.opname == "BINARY_SUBSCR" or (step.opname == "BINARY_OP" and step.argrepr == "[]")
        is_own_cell = step.opname == "STORE_DEREF" and step.argval not in code.co_freevars
        if not (is_subscript or is_own_cell or step.opname == "EXTENDED_ARG"):
            name = step.argval[-1] if "FAST" in step.opname and isinstance(step.argval, tuple) else step.argval
            steps.append((step.opname, name if isinstance(name, str) else ""))
    return steps
