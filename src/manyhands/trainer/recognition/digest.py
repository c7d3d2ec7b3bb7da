"""Takes a digest of an object, and of all that it needs in order to run.

cloudpickle walks the object as it would to send it to another process. Each function, class and global variable of
yours gets a digest of its own, by which messages name what has changed. The digest of the whole depends on no name.
"""

import hashlib
import inspect
import os
import re
import sys
from collections import defaultdict, deque
from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any
from uuid import uuid4

import cloudpickle

from manyhands.runs.format import DigestRecord
from manyhands.trainer.recognition.files import portable
from manyhands.trainer.recognition.instructions import Import, NameUse, instructions_of, parameters_of
from manyhands.trainer.recognition.stand_ins import stand_in
from manyhands.utils.config.values import Value
from manyhands.utils.errors import brief
from manyhands.utils.observations import short_digest
from manyhands.utils.user_code.loaded_source import Namespace, own_file, present_text
from manyhands.utils.user_code.own_code import NEVER_YOURS, is_yours, without_addresses
from manyhands.utils.user_code.own_files import import_root, loaded_files
from manyhands.utils.user_code.reachable import enclosed_by, is_own_function, with_inner

SMALL_PACKAGE = 100
"""Python files. Such a package may be your own, which you install again without a new version"""
_NO_BEHAVIOUR = {
    *("__module__", "__doc__", "__dict__", "__weakref__", "__qualname__", "__firstlineno__", "__repr__"),
    *("__annotations__", "__annotate_func__", "__annotations_cache__", "__static_attributes__", "__orig_bases__"),
    *("__dataclass_fields__", "__dataclass_params__", "__slotnames__", "__match_args__", "_abc_impl"),
    *("__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__"),  # made from the fields
    *("__pydantic_parent_namespace__", "__pydantic_setattr_handlers__", "__signature__", "__classdictcell__"),
}
_OF_PYTHON = re.compile(r"__.*|_|_i{1,3}|_i?\d+|_[dio]h|In|Out|exit|quit|get_ipython")
"""variables that Python and IPython put into a module"""


@dataclass(frozen=True)
class Digest:
    record: DigestRecord
    texts: set[str]
    """all that the object holds, and that its code has as constants. Some may name files"""
    functions: list[CodeType]
    """yours, including inner ones"""
    classes: list[type]
    """yours"""


def digest_of_code(name: str, root: object) -> Digest:
    """Return the digest of an object with this ``name``. If a part cannot be pickled, no other digest equals it."""
    return _Walk(name, root).finish()


class _Walk:
    """Takes one part after another. A part refers to others by their numbers, in the order in which they were found."""

    def __init__(self, name: str, root: object) -> None:
        self.texts: set[str] = set()
        self.packages: set[str] = set()
        self._names: set[str] = set()
        self._functions: list[CodeType] = []
        self._own: list[Any] = []
        self._numbers: dict[Hashable, int] = {}
        self._waiting = deque([(name, root)])
        self._parts: defaultdict[str, list[str]] = defaultdict(list)
        self._whole: list[str] = []
        self._unknown = ""

    def finish(self) -> Digest:
        while self._waiting:
            self._take(*self._waiting.popleft())
            if not self._waiting:
                for text in sorted(filter(_code_named, self.texts)):
                    self.number_of(_code_named(text))
        for name, value in list(self._surroundings()):
            self._take(name, value)
        parts = {name: short_digest(*digests)[:8] for name, digests in self._parts.items()}
        record = DigestRecord(digest=short_digest(*self._whole), parts=parts)
        if self._unknown:
            record |= {"digest": uuid4().hex, "unknown": self._unknown}
        return Digest(record, self.texts, self._functions, [part for part in self._own if isinstance(part, type)])

    def _take(self, name: str, value: object) -> None:
        pickler = _Pickler(self)
        try:
            pickler.dump(value)
        except Exception as error:  # an object may refuse in any way
            self._unknown = self._unknown or f"{name} cannot be compared ({brief(error)})"
        self._parts[name].append(pickler.hash.hexdigest())
        self._whole.append(f"{pickler.hash.hexdigest()} {pickler.references}")

    def _surroundings(self) -> Iterator[tuple[str, object]]:
        """Yield what only the whole walk shows to matter."""
        for package in sorted(self.packages - {*NEVER_YOURS, "numpy"}):
            yield f"the package {package}", _digest_of_package(package)
        if self._names & {"environ", "getenv"}:
            for variable in sorted(self.texts & os.environ.keys()):
                yield f"the environment variable {variable}", os.environ[variable]
        if self._names & {"__name__", "__qualname__"}:
            yield "the name of a class or function", [getattr(code, "__name__", "") for code in self._own]
        yield from ((code.co_qualname, self._keywords_of(code)) for code in self._functions)

    def _keywords_of(self, code: CodeType) -> list[str]:
        """Return the names of the parameters that a caller may use. A model gets the keys of a batch."""
        is_open = code.co_flags & inspect.CO_VARKEYWORDS or (code.co_name == "forward" and code.co_argcount > 2)
        return [name if is_open or name in self.texts else "" for name in parameters_of(code)]

    # ---- the parts

    def number_of(self, part: Any) -> int:
        """Return the number of a `_Variable`, or of a function, class or module of yours."""
        key = part.key if isinstance(part, _Variable) else id(part)
        if key not in self._numbers:
            self._numbers[key] = len(self._numbers)
            self._own.append(part)
            self._waiting.append(self._content_of(part))
        return self._numbers[key]

    def _content_of(self, part: Any) -> tuple[str, object]:
        if isinstance(part, _Variable):
            return part.name, part.value
        if isinstance(part, ModuleType):
            return part.__name__, _variables_in(vars(part))
        if isinstance(part, type):
            unused = _NO_BEHAVIOUR | ({"name"} if issubclass(part, Value) else set())
            members = {name: vars(part)[name] for name in sorted(vars(part).keys() - unused)}
            return part.__qualname__, (type(part), part.__bases__, members)
        return part.__qualname__, self._of_function(part)

    def _of_function(self, function: FunctionType) -> object:
        instructions, namespace = instructions_of(function.__code__), function.__globals__
        self._functions += with_inner(function.__code__)
        used: list[object] = [_value_of(use, function) for use in instructions.uses]
        builtins = {use.name for use in instructions.uses if use.name not in namespace}
        if builtins & {"globals", "eval", "exec"}:
            used.append(_variables_in(namespace))
        if instructions.names & {"import_module", "__import__"}:
            used += [module for _, module in sorted(loaded_files().items()) if module.__name__ != "__main__"]
        defaults = function.__defaults__, function.__kwdefaults__
        return self._of_code(function.__code__, namespace), used, defaults, vars(function)

    def _of_code(self, code: CodeType, namespace: Namespace) -> object:
        instructions = instructions_of(code)
        self._names |= instructions.names
        self.texts |= instructions.texts
        modules = []
        for statement in instructions.imports:
            modules += (own := list(_own_modules(statement, namespace)))
            if not own and (package := statement.module.partition(".")[0]):
                self.packages.add(package)
        return repr(instructions.steps).encode(), [self._imported(spec) for spec in modules]

    def _imported(self, spec: ModuleSpec) -> object:
        """Return a module that a function imports. If Python has not run it yet, its instructions stand for it."""
        file = Path(str(spec.origin)).resolve()
        if module := loaded_files().get(file):
            return module
        if file not in self._numbers:
            self._numbers[file] = len(self._numbers)
            code = compile(present_text(file), file, "exec")
            namespace = {"__name__": spec.name, "__package__": spec.parent, "__file__": str(file)}
            self._waiting.append((spec.name, self._of_code(code, namespace)))
        return self._numbers[file]


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles one part into a hash. It writes texts and sets in a form that is the same in every process."""

    def __init__(self, walk: _Walk) -> None:
        self.hash, self._walk = hashlib.sha256(), walk
        self.references: list[int] = []
        """the numbers of the parts that this one refers to"""
        super().__init__(SimpleNamespace(write=self.hash.update), protocol=5)

    def persistent_id(self, value: Any) -> object:
        kind = type(value)  # isinstance would ask a proxy for its __class__
        if kind is str:
            self._walk.texts.add(value)
            return b"text " + portable(value).encode(errors="surrogatepass")
        if kind in (set, frozenset):
            return ["set", *sorted(value, key=lambda member: without_addresses(repr(member)))]
        if kind is _Variable or _is_own_code(value):
            self.references.append(self._walk.number_of(value))
            return True
        if issubclass(kind, type | ModuleType) or (kind is FunctionType and _has_name(value)):
            module, name = _module_of(value), getattr(value, "__qualname__", "")
            self._walk.packages.add(package := module.partition(".")[0])
            return f"{package if package == 'manyhands' else module} {name}".encode()  # our files may move
        return None

    def reducer_override(self, value: Any) -> Any:
        if (state := stand_in(value)) is not None:
            return tuple, (), [type(value), state]  # a state may lead back to its object, unlike an argument
        return super().reducer_override(value)


# ---- your code and that of libraries


def _module_of(code: Any) -> str:
    return str(code.__name__ if issubclass(type(code), ModuleType) else code.__module__)


def _is_own_code(value: object) -> bool:
    return is_own_function(value) or (issubclass(type(value), type | ModuleType) and is_yours(_module_of(value)))


def _code_named(text: str) -> object:
    """Return your function or class that a text such as ``models.Net`` names, as in a configuration of Hydra."""
    module, _, name = text.replace(":", ".").rpartition(".")
    code = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return code if callable(code) and _is_own_code(code) else None


def _has_name(function: FunctionType) -> bool:
    """Whether a function of a library is known by its name. One that it has made for you holds your arguments."""
    return "<" not in function.__qualname__ and not is_yours(_module_of(function))


@cache
def _digest_of_package(name: str) -> str:
    """It is the same before and after the package is imported."""
    spec, version = None, ""
    with suppress(ImportError, ValueError):  # it is missing, or has another name as a distribution
        spec = find_spec(name)
        version = metadata.version(name)
    folders = [Path(folder) for folder in spec.submodule_search_locations or ()] if spec else []
    files = list(islice((file for folder in folders for file in folder.rglob("*.py")), SMALL_PACKAGE + 1))
    if len(files) > SMALL_PACKAGE:
        files = [file for folder in folders for file in (folder / "__init__.py", *folder.glob("*version.py"))]
    texts = map(present_text, sorted(files or [Path(str(spec and spec.origin))]))
    return short_digest(str(version), *map(repr, texts))


def _own_modules(statement: Import, namespace: Namespace) -> Iterator[ModuleSpec]:
    """Yield the modules of yours that an import statement would run."""
    name = resolve_name(statement.module, namespace.get("__package__"))
    file = own_file(namespace)
    roots = [str(import_root(file, namespace["__name__"])), *sys.path] if file else sys.path
    for wanted in (name, *(f"{name}.{member}" for member in statement.names)):
        words, folders = wanted.split("."), roots
        for count in range(1, len(words) + 1):
            if words[0] in NEVER_YOURS or not (spec := PathFinder.find_spec(words[count - 1], folders)):
                break
            spec.name = ".".join(words[:count])
            if own_file({"__name__": spec.name, "__file__": spec.origin}):
                yield spec
            folders = list(spec.submodule_search_locations or ())


# ---- variables


@dataclass(frozen=True, eq=False)
class _Variable:
    """A global or enclosed variable, or an entry of it."""

    name: str
    value: object
    key: Hashable
    """the same in all functions that share it"""


def _variables_in(namespace: Namespace) -> dict[str, _Variable]:
    names = sorted(name for name in namespace if not _OF_PYTHON.fullmatch(name))
    return {name: _Variable(name, namespace[name], (id(namespace), name)) for name in names}


def _value_of(use: NameUse, function: FunctionType) -> object:
    """Return what a function reads of a variable. Of ``CONFIG["lr"]`` or ``config.lr``, that is only the entry."""
    variables = enclosed_by(function) if use.is_enclosed else function.__globals__
    if use.name not in variables:
        return use.name
    name, value = use.name, variables[use.name]
    library = None
    for kind, key in use.accesses:
        if issubclass(type(value), ModuleType) and not _is_own_code(value):
            library = library or value
        if kind == "entry" and type(value) is dict:
            name, value = f"{name}[{key!r}]", value.get(key, "no such entry")
        elif kind == "attribute" and _is_held(value, key):
            name, value = f"{name}.{key}", inspect.getattr_static(value, key)
        else:
            break
    if _is_own_code(value):
        return value
    if library and (callable(value) or issubclass(type(value), ModuleType)):
        return library  # it may load its members only when they are used
    owner = function if use.is_enclosed else function.__globals__
    return _Variable(name, value, (id(owner), name))


def _is_held(owner: object, name: str) -> bool:
    """Whether an attribute is a value by itself. A method or a property needs its whole object."""
    if issubclass(type(owner), ModuleType):
        return name in vars(owner)
    if issubclass(type(owner), type) and not _is_own_code(owner):
        return False
    return not hasattr(type(inspect.getattr_static(owner, name, _is_held)), "__get__")
