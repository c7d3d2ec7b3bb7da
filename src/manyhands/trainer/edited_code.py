"""Notices that you have edited a file since Python loaded it, so that a run would not use the code that you see."""

import ast
import dis
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, reduce
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

from manyhands.trainer.code_digests import OwnFiles, parsed
from manyhands.trainer.fingerprint import codes_of, parts_of_run
from manyhands.trainer.typed_code import Code
from manyhands.utils.config import syntax
from manyhands.utils.config.loaded_source import Namespace, keep_text, loaded_text, own_file, present_text, read_late
from manyhands.utils.config.own_code import is_yours, without_addresses
from manyhands.utils.config.own_files import from_here, loaded_files, module_of
from manyhands.utils.config.reachable import own_functions, reachable, with_inner
from manyhands.utils.errors import UserError
from manyhands.utils.system import terminal
from manyhands.utils.system.processes import start_time

if TYPE_CHECKING:
    from manyhands.trainer.experiment import Experiment

_LAYOUT = ("NOP", "EXTENDED_ARG", "PUSH_NULL", "NOT_TAKEN", "COPY_FREE_VARS")
"""instructions that depend on the lines of a function, or on the code around it"""


def check_loaded_code(experiment: "Experiment", *, is_imported_again: bool = False) -> None:
    """Raise UserError if a file has other code for this run than Python has loaded from it.

    A running script only gets a warning about its own file, because nobody expects it to change meanwhile. That does
    not hold if its file ``is_imported_again`` by other processes.
    """
    run = experiment.specification, experiment.task, experiment.architecture.meta_module
    parts = parts_of_run(*run).values()
    functions, codes = own_functions(*parts), codes_of(*run)
    if not (functions or codes):
        return
    namespaces = {file: vars(module) for file, module in loaded_files().items()}
    by_file: defaultdict[Path, list[FunctionType]] = defaultdict(list)
    for function in functions:
        if file := own_file(function.__globals__):
            by_file[file].append(function)
            namespaces[file] = function.__globals__  # the file may have run again since, in a new module

    texts = {file: _running_text(file, namespace, by_file[file]) for file, namespace in namespaces.items()}
    texts |= dict.fromkeys(_files_of_outdated(reachable(*parts)))
    for file, text in texts.items():
        present = present_text(file)
        if text == present or not _differs_for([*codes, *functions], file, text, present):
            continue
        if text is None or is_imported_again or namespaces[file].get("__name__") != "__main__":
            raise UserError(
                f"{from_here(file)} has changed since Python loaded it, so the run would use its earlier code: restart "
                "Python, or the kernel of your notebook"
            )
        _warn_once(f"{from_here(file)} has changed since it started: these runs use its earlier code")


def _files_of_outdated(values: Iterable[object]) -> Iterator[Path]:
    """Yield the file of each class or function that a reload has replaced by one with other attributes or defaults."""

    def settings(code: Any) -> str:
        attributes = {name: value for name, value in vars(code).items() if isinstance(value, int | float | tuple)}
        attributes.pop("__firstlineno__", None)
        return without_addresses(repr((attributes, getattr(code, "__defaults__", None))))

    for code in values:
        if (isinstance(code, type) or type(code) is FunctionType) and is_yours(str(code.__module__)):
            module = module_of(code)
            successor: Any = reduce(
                lambda owner, name: getattr(owner, name, None), code.__qualname__.split("."), module
            )
            is_replaced = type(successor) is type(code) and successor is not code and code.__module__ != "__main__"
            file = own_file(vars(module)) if is_replaced else None
            if file and _was_saved_meanwhile(file) and settings(successor) != settings(code):
                yield file


def _differs_for(codes: Sequence[Code], file: Path, text: bytes | None, present: bytes) -> bool:
    """Whether two texts of a file differ in what these classes and functions use. None stands for an unknown text."""
    loaded, edited = OwnFiles({file: text or b""}), OwnFiles({file: present})
    return loaded.digests(filter(loaded.file_of, codes)) != edited.digests(filter(edited.file_of, codes))


def _running_text(file: Path, namespace: Namespace, functions: Sequence[FunctionType]) -> bytes | None:
    """Return the text of a file that a module and some of its functions agree with; None if that is unknown.

    Usually that is the loaded text. But a tool such as autoreload updates functions and constants in place, and an
    object keeps its functions when its module is reloaded.
    """
    loaded, present = loaded_text(namespace) or b"", present_text(file)
    has_plain_loader = type(namespace.get("__loader__")) in (SourceFileLoader, type(None))  # pytest's rewrites code
    if not (has_plain_loader and _was_saved_meanwhile(file)):
        return loaded
    codes = [function.__code__ for function in functions if Path(function.__code__.co_filename).name == file.name]
    running = set(map(_summary, codes))
    constants, rest = _constants_and_rest(present)
    has_present_constants = all(repr(namespace.get(name, value)) == repr(value) for name, value in constants.items())
    runs_loaded_functions = running <= _compiled(loaded)
    if runs_loaded_functions and loaded == present:
        was_edited_before_reading = file in read_late and not has_present_constants
        return None if was_edited_before_reading else loaded
    if runs_loaded_functions:
        is_updated = has_present_constants and rest == _constants_and_rest(loaded)[1]
    else:
        is_updated = running <= _compiled(present)
    if is_updated:
        keep_text(namespace, file, present)
        return present
    return loaded if runs_loaded_functions else None


def _constants_and_rest(text: bytes) -> tuple[dict[str, object], list[str]]:
    """Return the numbers and strings that a text assigns only once, by name, and all its other statements."""
    tree = parsed(text)
    names = [node for node in ast.walk(tree) if isinstance(node, ast.Name)]
    assignments = Counter(name.id for name in names if isinstance(name.ctx, ast.Store))
    constants: dict[str, object] = {}
    rest = []
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=value)) if assignments[name] == 1:
                constants[name] = value
                rest.append(name)
            case _:
                rest.append(ast.unparse(statement))
    return constants, rest


def _was_saved_meanwhile(file: Path) -> bool:
    """Whether a file has been written since this process began."""
    return not file.exists() or max(file.stat().st_ctime, file.stat().st_mtime) > start_time() - 1


@cache
def _compiled(text: bytes) -> frozenset[tuple[str, ...]]:
    """Return the `_summary` of each function in a text."""
    try:
        module = compile(syntax.parse(text), "", "exec", dont_inherit=True)
    except (SyntaxError, ValueError):
        return frozenset()
    return frozenset(map(_summary, with_inner(module)))


def _summary(code: CodeType) -> tuple[str, ...]:
    """Return the name and the instructions of a function, as far as they are the same wherever it is compiled."""
    return code.co_name, *(word for inner in with_inner(code) for word in _words(inner))


def _words(code: CodeType) -> Iterator[str]:
    for step in dis.get_instructions(code):
        if step.opname in _LAYOUT or step.opcode in dis.hasjrel or isinstance(step.argval, CodeType):
            continue
        if step.opname.startswith(("LOAD", "STORE")):  # the kind of a load depends on the module's imports
            yield str(sorted(map(repr, step.argval))) if isinstance(step.argval, frozenset) else repr(step.argval)
        else:
            yield f"{step.opname} {step.argval!r}"


@cache
def _warn_once(warning: str) -> None:
    terminal.warn([warning], always=True)
