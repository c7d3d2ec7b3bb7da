"""Digests of your code, as Python has loaded it. Comments, docstrings and layout do not count.

Of your own files, only the statements count that some classes and functions use, there or in the files that they
import. Of installed packages, the whole files count that define these classes and functions.
"""

import ast
import hashlib
import linecache
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from types import FunctionType, ModuleType

from manyhands.trainer.typed_code import Code, TypedCode, WithoutDocstrings, instructions, is_generated, text_with
from manyhands.utils.config import syntax
from manyhands.utils.config.loaded_source import loaded_text, own_file, present_text
from manyhands.utils.config.own_code import NEVER_YOURS, is_installed
from manyhands.utils.config.own_files import file_of_program, from_here, import_root, loaded_files, module_of
from manyhands.utils.config.reachable import global_names, own_functions
from manyhands.utils.errors import UserError

ALL = "*"
"""instead of a name: all code of a file"""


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

    @cached_property
    def _script(self) -> Path | None:
        return own_file(vars(sys.modules["__main__"]))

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
        return f"{from_here(file).as_posix()}:{code.__qualname__}"

    def digests(self, codes: Iterable[Code]) -> dict[str, str]:
        """Return a digest of the used part of each file that the code uses, by its path from the folder of imports.

        Raises UserError if the code uses different files that Python imports under the same name.
        """
        digests: dict[str, str] = {}
        wanted: list[_Place] = []
        codes = list(codes)
        for code in codes:  # and those that code from a notebook has imported
            if not (file := self.file_of(code)):
                typed = TypedCode(code.__module__)
                typed.add(code)
                digests[code.__qualname__] = short_digest(*typed.texts)
                codes += [other for other in typed.imported if other not in codes]
                wanted += [_whole(module) for module in typed.modules]
                continue
            root = import_root(file, code.__module__)
            if is_installed(file):
                digests[file.relative_to(root).as_posix()] = _whole_digest(file, file.stat().st_mtime_ns)
            else:
                wanted += [(root, file, name) for name in self.names_for(code)]
        files: dict[str, Path] = {}
        for (root, file), used in self._used(wanted).items():
            name = file.relative_to(root).as_posix()
            self.check_namesake(files.setdefault(name, file_of_program(name) or file), file)
            digests[name] = short_digest(*(statement.text for statement in self._statements(file) if statement in used))
        return dict(sorted(digests.items()))

    def check_namesake(self, namesake: Path, file: Path) -> None:
        """Raise UserError if two files that Python imports under one name have different code."""
        if self._statements(namesake) != self._statements(file):
            raise UserError(f"the run uses both {namesake} and {file}, which Python cannot tell apart: rename one")

    def names_for(self, code: Code) -> list[str]:
        """Return the names in its file that a class or function stands for.

        A lambda has none, and a function in a script's ``main`` does not stand for all of that. They use some.
        """
        name = code.__qualname__.partition(".")[0]
        if name != "<lambda>" and not (code.__module__ == "__main__" and "<locals>" in code.__qualname__):
            return [name]
        functions = [function for function in own_functions(code) if function.__module__ == code.__module__]
        return ["", *(used for function in functions for used in global_names(function.__code__))]

    def counts_anyway(self, statement: "_Statement", name: str, file: Path) -> bool:
        """Whether a statement that is no definition counts for a name. A script also trains, prints and plots."""
        if file != self._script:
            return True
        imported = {module for other in self._statements(file) if other.imports for module in other.defines}
        return bool(statement.imports) or name in statement.assigns | (statement.calls - imported)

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
                counts = name in statement.defines if statement.defines else self.counts_anyway(statement, name, file)
                if statement not in chosen and (counts or name == ALL):
                    chosen.add(statement)
                    left += [(root, file, other) for other in statement.names]
                    left += [found for one in statement.imports if (found := _find(root, file, *one))]
        return used


_Place = tuple[Path, Path, str]
"""the folder of imports, a file, and a name in it"""


def _whole(module: ModuleType) -> _Place:
    file = Path(str(module.__file__)).resolve()
    return import_root(file, module.__name__), file, ALL


@cache
def _whole_digest(file: Path, changed: int) -> str:
    """The digest of a whole file. ``changed``, the time of its last change, keeps the cache up to date."""
    return short_digest(file.read_text(encoding="utf-8", errors="replace"))


@dataclass(frozen=True)
class _Statement:
    """A statement at the top of a file."""

    text: str
    defines: frozenset[str]
    """empty if it does more than define names"""
    assigns: frozenset[str]
    """the names that it binds anywhere, or whose attributes or entries it sets"""
    calls: frozenset[str]
    """the names whose methods it calls for their effect"""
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
        tree: ast.Module = WithoutDocstrings().visit(syntax.parse(text))
    except (SyntaxError, ValueError):
        return ast.Module([], [])
    return tree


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
    assigns = [_root_name(one) for one in inside if isinstance(getattr(one, "ctx", None), ast.Store)]
    assigns += [one.name for one in inside if isinstance(one, ast.ClassDef | ast.FunctionDef)]
    effects = [one.value.func for one in inside if isinstance(one, ast.Expr) and isinstance(one.value, ast.Call)]
    calls = [_root_name(function) for function in effects if isinstance(function, ast.Attribute)]
    return _Statement(
        text=ast.unparse(node),
        defines=frozenset(defines),
        assigns=frozenset(filter(None, assigns)),
        calls=frozenset(filter(None, calls)),
        names=frozenset(names),
        imports=frozenset(imports),
    )


def _root_name(node: ast.AST) -> str:
    """Return ``a`` for ``a.b[0]``, and "" if an expression begins with no name."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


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
    if is_generated(function):
        return []
    text = text_with(function) or "".join(linecache.getlines(code.co_filename)).encode()
    name = function.__qualname__ if function.__name__ == code.co_name else code.co_qualname
    namesakes = [node for qualified, node in _functions_in(text) if qualified == name]
    in_line = [node for node in namesakes if node.lineno == code.co_firstlineno]
    return [ast.unparse(node) for node in in_line or namesakes] or ["\n".join(instructions(code))]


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
