"""What a function does, without its lines, its docstring and the names of its variables."""

import dis
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import lru_cache
from inspect import CO_VARARGS, CO_VARKEYWORDS
from types import CodeType
from typing import Any, Literal, NamedTuple

from manyhands.utils.user_code.reachable import with_inner

Step = tuple[str, Any]
"""an operation and its argument"""
Access = tuple[Literal["attribute", "entry"], Any]

_IDLE = {"NOP", "RESUME", "PUSH_NULL", "EXTENDED_ARG", "NOT_TAKEN", "MAKE_CELL"}
"""operations that depend on the layout of the lines, on the order of names, or on what the file imports"""
_SAME = {"LOAD_SMALL_INT": "LOAD_CONST", "LOAD_COMMON_CONSTANT": "LOAD_CONST"}
_LOADS = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_LOADS_ENCLOSED = {"LOAD_DEREF", "LOAD_FROM_DICT_OR_DEREF"}


class NameUse(NamedTuple):
    """A variable from outside that a function reads or sets."""

    name: str
    is_enclosed: bool
    """whether it belongs to a function around this one, and not to the module"""
    accesses: tuple[Access, ...]
    """what the function takes from it at once, as in ``config.data["size"]``"""


class Import(NamedTuple):
    module: str
    """with the dots of a relative import"""
    names: tuple[str, ...]


class Instructions:
    """The instructions of a code object, and of the functions and classes in it."""

    def __init__(self, code: CodeType) -> None:
        self.steps: list[Step] = []
        """with numbers in place of the names of variables"""
        self.uses: list[NameUse] = []
        self.imports: list[Import] = []
        self.texts: set[str] = set()
        """among its constants"""
        self.names = {name for inner in with_inner(code) for name in inner.co_names}
        """of attributes and global variables"""
        self._enclosed, self._shared = code.co_freevars, dict[tuple[str, str], int]()
        for inner in with_inner(code):
            self._add(inner)

    def _add(self, code: CodeType) -> None:
        own: dict[str, int] = {}

        def number(name: str) -> tuple[str, int]:
            if name in code.co_cellvars or name in code.co_freevars:
                return "enclosed", self._shared.setdefault(("enclosed", name), len(self._shared))
            return "local", own.setdefault(name, len(own))

        kinds = code.co_argcount, code.co_kwonlyargcount, code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)
        self.steps.append(("ARGUMENTS", (kinds, [number(name) for name in parameters_of(code)])))
        steps = list(_steps_of(code))
        for place, (operation, argument) in enumerate(steps):
            self._note(steps, place)
            if dis.opmap.get(operation) in (*dis.haslocal, *dis.hasfree):
                argument = [number(name) for name in (argument if isinstance(argument, tuple) else [argument])]
            elif operation in ("LOAD_GLOBAL", "STORE_GLOBAL"):
                argument = self._shared.setdefault(("global", argument), len(self._shared))
            self.steps.append((operation, _comparable(argument)))

    def _note(self, steps: Sequence[Step], place: int) -> None:
        operation, argument = steps[place]
        if operation in _LOADS or (operation in _LOADS_ENCLOSED and argument in self._enclosed):
            self.uses.append(NameUse(argument, operation in _LOADS_ENCLOSED, tuple(_accesses(steps, place + 1))))
        elif operation == "STORE_GLOBAL":
            self.uses.append(NameUse(argument, False, ()))
        elif operation == "IMPORT_NAME":
            (_, level), (_, names) = steps[place - 2 : place]
            self.imports.append(Import("." * level + argument, names or ()))
        elif operation == "LOAD_CONST":
            constants = argument if isinstance(argument, tuple | frozenset) else [argument]
            self.texts |= {constant for constant in constants if isinstance(constant, str)}


@lru_cache(maxsize=4096)
def instructions_of(code: CodeType) -> Instructions:
    return Instructions(code)


def parameters_of(code: CodeType) -> tuple[str, ...]:
    starred = (code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)).bit_count()
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount + starred]


def _steps_of(code: CodeType) -> Iterator[Step]:
    """Yield the steps that do something, and then the handlers of exceptions. Jumps count these steps, not bytes."""
    bytecode: Any = dis.Bytecode(code)
    instructions = [instruction for instruction in bytecode if not _is_idle(instruction, code)]
    offsets = [instruction.offset for instruction in instructions]
    for instruction in instructions:
        if instruction.opcode in dis.hasjrel:
            yield instruction.opname, bisect_left(offsets, instruction.argval)
        elif instruction.opname == "BINARY_OP" and instruction.argrepr == "[]":
            yield "BINARY_SUBSCR", None
        else:
            yield _SAME.get(instruction.opname, instruction.opname), instruction.argval
    for entry in bytecode.exception_entries:
        yield "HANDLER", [bisect_left(offsets, offset) for offset in (entry.start, entry.end, entry.target)]


def _is_idle(instruction: dis.Instruction, code: CodeType) -> bool:
    if instruction.opname in ("LOAD_FAST", "LOAD_FAST_BORROW"):  # they also collect the cells of a closure
        return instruction.argval in (*code.co_cellvars, *code.co_freevars)
    return instruction.opname in _IDLE


def _accesses(steps: Sequence[Step], place: int) -> Iterator[Access]:
    while True:
        match steps[place : place + 4]:
            case [("LOAD_ATTR", "get"), ("LOAD_CONST", key), ("CALL", 1), *_]:
                yield "entry", key
                return
            case [("LOAD_ATTR", "get"), ("LOAD_CONST", key), ("LOAD_CONST", _), ("CALL", 2)]:
                yield "entry", key
                return
            case [("LOAD_ATTR", name), *_]:
                yield "attribute", name
                place += 1
            case [("LOAD_CONST", key), ("BINARY_SUBSCR", _), *_]:
                yield "entry", key
                place += 2
            case _:
                return


def _comparable(argument: Any) -> str:
    """Return a text that is the same in every process. The steps of inner code follow those of the outer."""
    if isinstance(argument, frozenset):
        return str(sorted(map(repr, argument)))
    return "code" if isinstance(argument, CodeType) else repr(argument)
