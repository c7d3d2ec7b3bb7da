"""Digests of your code, as Python has loaded it. Comments, docstrings and layout do not count.

Of your own files, only the statements count that some classes and functions use, there or in the files that they
import. Of installed packages, the whole files count that define these classes and functions.
"""

import ast
import dataclasses
import dis
import hashlib
import inspect
import linecache
import reprlib
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from manyhands.utils.config import syntax
from manyhands.utils.config.loaded_source import loaded_text, own_file, present_text
from manyhands.utils.config.own_code import NEVER_YOURS, is_installed, is_yours, without_addresses
from manyhands.utils.config.own_files import loaded_files, module_of
from manyhands.utils.config.reachable import global_names
from manyhands.utils.errors import UserError

Code = type | Callable[..., Any]
ALL = "*"
"""instead of a name: all code of a file"""
_PLAIN = (bool, int, float, complex, str, bytes, type(None))
_WRAPPED = ("__wrapped__", "__func__", "fget", "fset")
"""where static methods, properties and cached functions have the function itself"""
_OF_DATACLASSES = ("<string>", dataclasses.__file__, reprlib.__file__)
"""files of the methods that ``dataclass`` makes; since Python 3.13, ``reprlib`` wraps one of them"""


def short_digest(*texts: str) -> str:
    """Return 16 hexadecimal digits that depend on the texts and their order."""
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:16]


class OwnFiles:
    """Your files, with the texts that Python has loaded, unless ``texts`` has others for some of them."""

    def __init__(self, texts: Mapping[Path, bytes] | None = None) -> None:
        self._texts = dict(texts or {})

    @cached_property
    def _modules(self) -> dict[Path, ModuleType]:
        return loaded_files()

    def _statements(self, file: Path) -> "tuple[_Statement, ...]":
        if file not in self._texts:
            loaded = loaded_text(vars(self._modules[file])) if file in self._modules else None
            self._texts[file] = present_text(file) if loaded is None else loaded
        return _statements(self._texts[file])

    def file_of(self, code: Code) -> Path | None:
        """Return the file that defines a class or function; None if it was typed into a notebook or at a prompt.

        Some notebooks are Python files whose cells are functions, so the file must define the name itself.
        """
        namespace, name = getattr(module_of(code), "__dict__", {}), code.__qualname__.partition(".")[0]
        file = own_file(namespace) or Path(namespace.get("__file__") or "").resolve()
        if not file.is_file():  # such as <stdin>
            return None
        if is_installed(file) or name == "<lambda>":
            return file
        return file if any(name in statement.defines for statement in self._statements(file)) else None

    def name_of(self, code: Code) -> str:
        """Return ``FILE.py:NAME`` for a class in a file of yours, if possible from the current folder; otherwise ""."""
        file = self.file_of(code)
        if not file or is_installed(file):
            return ""
        shown = file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file
        return f"{shown.as_posix()}:{code.__qualname__}"

    def digests(self, codes: Iterable[Code]) -> dict[str, str]:
        """Return a digest of the used part of each file that the code uses, by its path from the folder of imports.

        Raises UserError if the code uses different files that Python imports under the same name.
        """
        digests: dict[str, str] = {}
        wanted: list[_Place] = []
        codes = list(codes)
        for code in codes:  # and those that code from a notebook has imported
            if not (file := self.file_of(code)):
                typed = _Typed(code.__module__)
                typed.add(code)
                digests[code.__qualname__] = short_digest(*typed.texts)
                codes += [other for other in typed.imported if other not in codes]
                wanted += [_whole(module) for module in typed.modules]
                continue
            root = file.parents[code.__module__.count(".") + (file.name == "__init__.py")]
            if is_installed(file):
                digests[file.relative_to(root).as_posix()] = _whole_digest(file, file.stat().st_mtime_ns)
            else:
                wanted += [(root, file, name) for name in self.names_for(code)]
        files: dict[str, Path] = {}
        for (root, file), used in self._used(wanted).items():
            name = file.relative_to(root).as_posix()
            if self._statements(namesake := files.setdefault(name, file)) != self._statements(file):
                raise UserError(f"the run uses both {namesake} and {file}, which Python cannot tell apart: rename one")
            digests[name] = short_digest(*(statement.text for statement in self._statements(file) if statement in used))
        return dict(sorted(digests.items()))

    def names_for(self, code: Code) -> list[str]:
        """Return the names in its file that a class or function stands for. A lambda has none, but uses some."""
        name = code.__qualname__.partition(".")[0]
        return [name, *global_names(code.__code__)] if name == "<lambda>" and isinstance(code, FunctionType) else [name]

    def _used(self, wanted: "list[_Place]") -> "dict[tuple[Path, Path], set[_Statement]]":
        """Return the statements that some names need, by the folder of imports and the file."""
        used: dict[tuple[Path, Path], set[_Statement]] = {}
        left, seen = list(wanted), set()
        while left:
            if (place := left.pop()) in seen:
                continue
            seen.add(place)
            root, file, name = place
            chosen = used.setdefault((root, file), set())
            for statement in self._statements(file):
                if statement not in chosen and (name in (ALL, *statement.defines) or not statement.defines):
                    chosen.add(statement)
                    left += [(root, file, other) for other in statement.names]
                    left += [found for one in statement.imports if (found := _find(root, file, *one))]
        return used


_Place = tuple[Path, Path, str]
"""the folder of imports, a file, and a name in it"""


@cache
def _whole_digest(file: Path, changed: int) -> str:
    """The digest of a whole file. ``changed``, the time of its last change, keeps the cache up to date."""
    return short_digest(file.read_text(encoding="utf-8", errors="replace"))


@dataclass(frozen=True)
class _Statement:
    """A statement at the top of a file."""

    text: str
    defines: frozenset[str]
    """empty if it does more than define names, so that it always counts"""
    names: frozenset[str]
    imports: frozenset[tuple[str, str]]
    """module and name"""


@cache
def _statements(text: bytes) -> tuple[_Statement, ...]:
    """The statements of a file; not those for type checkers or for running it as a program."""
    body = parsed(text).body
    aside = ("if TYPE_CHECKING", "if __name__ ==")
    return tuple(_read(node) for node in body if not ast.unparse(node).startswith(aside))


@cache
def parsed(text: bytes) -> ast.Module:
    """Parse a file without its docstrings. One that is half edited has no statements."""
    try:
        tree: ast.Module = _WithoutTexts().visit(syntax.parse(text))
    except (SyntaxError, ValueError):
        return ast.Module([], [])
    return tree


class _WithoutTexts(ast.NodeTransformer):
    """Removes docstrings."""

    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) else node


def _read(node: ast.stmt) -> _Statement:
    inside = list(ast.walk(node))
    froms = [one for one in inside if isinstance(one, ast.ImportFrom)]
    imports = [("." * one.level + (one.module or ""), alias.name) for one in froms for alias in one.names]
    imports += [(alias.name, ALL) for one in inside if isinstance(one, ast.Import) for alias in one.names]
    defines: list[str] = []
    match node:
        case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
            defines = [node.name]
        case ast.Import() | ast.ImportFrom():
            defines = [alias.asname or alias.name.partition(".")[0] for alias in node.names if alias.name != ALL]
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            defines = [name]
    names = [one.id for one in inside if isinstance(one, ast.Name)]
    return _Statement(ast.unparse(node), frozenset(defines), frozenset(names), frozenset(imports))


def _find(root: Path, file: Path, module: str, name: str) -> tuple[Path, Path, str] | None:
    """Where a name of an imported module is: the folder of imports, the file and the name in it.

    None if the module is not a file of yours.
    """
    level = len(module) - len(module.lstrip("."))
    roots = [root] if level or module.partition(".")[0] in NEVER_YOURS else [root, *map(Path, sys.path)]
    for folder in roots:
        place = (file.parents[level - 1] if level else folder).joinpath(*filter(None, module.split(".")))
        found = ((place / f"{name}.py", ALL), (place.parent / f"{place.name}.py", name), (place / "__init__.py", name))
        for other, wanted in found:
            if other.is_file():
                return None if is_installed(other.resolve()) else (folder.resolve(), other.resolve(), wanted)
    return None


# ---- single functions, wherever they are written


def digest_of_functions(functions: Iterable[FunctionType]) -> str:
    """Return a digest of the definitions of functions, in any order, without the variables that they use."""
    return short_digest(*sorted({text for function in functions for text in _definitions_of(function)}))


def _definitions_of(function: FunctionType) -> list[str]:
    """Return the definition of a function. It may be one of several lambdas in a line, so these all count."""
    code = function.__code__
    if code.co_filename in _OF_DATACLASSES and function.__name__.startswith("__"):
        return []
    text = _text_with(function) or "".join(linecache.getlines(code.co_filename)).encode()
    name = function.__qualname__ if function.__name__ == code.co_name else code.co_qualname
    namesakes = [node for qualified, node in _functions_in(text) if qualified == name]
    in_line = [node for node in namesakes if node.lineno == code.co_firstlineno]
    return [ast.unparse(node) for node in in_line or namesakes] or ["\n".join(_instructions(code))]


def _text_with(function: FunctionType) -> bytes | None:
    """Return the loaded text of the file from which a function was compiled; None if that is no file of yours."""
    file = own_file(function.__globals__)
    return loaded_text(function.__globals__) if file and file.name == Path(function.__code__.co_filename).name else None


@cache
def _functions_in(text: bytes) -> "list[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda]]":
    """Return all functions in a text, each after its qualified name."""
    functions = []
    left: list[tuple[str, ast.AST]] = [("", parsed(text))]
    while left:
        prefix, node = left.pop()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            name = prefix + getattr(node, "name", "<lambda>")
            functions.append((name, node))
            prefix = f"{name}.<locals>."
        elif isinstance(node, ast.ClassDef):
            prefix += f"{node.name}."
        left += [(prefix, child) for child in ast.iter_child_nodes(node)]
    return functions


# ---- code from a notebook or a prompt, which is in no file


def _whole(module: ModuleType) -> tuple[Path, Path, str]:
    file = Path(str(module.__file__)).resolve()
    return file.parents[module.__name__.count(".") + (file.name == "__init__.py")], file, ALL


class _Typed:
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
        if function.__code__.co_filename in _OF_DATACLASSES and function.__name__.startswith("__"):
            return
        try:
            source = textwrap.dedent(_source_of(function))
            self.texts.append(ast.unparse(_WithoutTexts().visit(syntax.parse(source))))
        except SyntaxError:  # part of a statement, such as a lambda
            self.texts.append(source)
        except OSError:  # from a prompt or the standard input
            self.texts += _instructions(function.__code__)
            self._add_all([function.__defaults__, function.__kwdefaults__])
        for name in sorted(global_names(function.__code__) & function.__globals__.keys()):
            self.texts.append(name)
            self.add(function.__globals__[name])
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it has no value yet
                self.add(cell.cell_contents)


def _source_of(function: FunctionType) -> str:
    """Like ``inspect.getsource``, but from the text that Python has loaded."""
    text = _text_with(function)
    if text is None or text == present_text(Path(function.__code__.co_filename)):
        return inspect.getsource(function)
    lines = decode_source(text).splitlines(keepends=True)
    return "".join(inspect.getblock(lines[function.__code__.co_firstlineno - 1 :]))


def _instructions(code: CodeType) -> Iterator[str]:
    """What a function without a text does, for this version of Python."""
    yield str(code.co_varnames)
    for step in dis.get_instructions(code):
        if isinstance(step.argval, CodeType):
            yield from _instructions(step.argval)
        else:
            values = sorted(map(repr, step.argval)) if isinstance(step.argval, frozenset) else step.argrepr
            yield f"{step.opname} {values}"
