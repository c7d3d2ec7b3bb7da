"""The fingerprint of a run: digests of its code, its data and its model.

``run.json`` has this under ``source``, so that a run is known by its content. Of your own files, only the code counts
that a strategy, an optimizer, a model or another part of the run uses, there or in other files that it imports.
Comments, docstrings and layout do not count, nor does the code that only lists the runs of a study. Of installed
packages, the whole files count that define these parts. The files and the version of manyhands do not count, only its
revisions of behaviour (`manyhands._compat.revisions`). The values that objects were made with count too
(`manyhands.trainer.arguments`).
"""

import ast
import dataclasses
import dis
import hashlib
import inspect
import re
import reprlib
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from manyhands import __version__
from manyhands._compat.revisions import revisions_of
from manyhands.runs.folder import weights_file
from manyhands.tasks.registry import hub_revision
from manyhands.trainer import arguments
from manyhands.trainer.specification import Specification
from manyhands.utils.config import syntax
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_code import NEVER_YOURS, is_installed, is_yours, without_addresses
from manyhands.utils.config.values import parts_of

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.task import Task
    from manyhands.trainer.experiment import Experiment

ALL = "*"
"""instead of a name: all code of a file"""

Code = type | Callable[..., Any]
_PLAIN = (bool, int, float, complex, str, bytes, type(None))
_WRAPPED = ("__wrapped__", "__func__", "fget", "fset")
"""where static methods, properties and cached functions have the function itself"""
_OF_DATACLASSES = ("<string>", dataclasses.__file__, reprlib.__file__)
"""files of the methods that ``dataclass`` makes; since Python 3.13, ``reprlib`` wraps one of them"""
_BIAS_OF_NORM = re.compile(r"(affine=\w+), bias=\w+")
_AFFINE_OF_NORM = re.compile(r"(affine=)(\w+)")


def fingerprint_of(experiment: "Experiment") -> Json:
    """The entry ``source`` of ``run.json`` for an experiment."""
    return make_fingerprint(experiment.specification, experiment.task, experiment.architecture.meta_module)


def make_fingerprint(specification: Specification, task: "Task", model: "nn.Module") -> dict[str, Any]:
    """The entry ``source`` of ``run.json``; ``model`` is one that the task has made, on any device."""
    from manyhands.tasks.augmentation import Augmentation
    from manyhands.tasks.keras_models import AdaptedModel

    parts = list(dict.fromkeys(type(part) for part in parts_of(specification.resolved())))
    used = [*parts, *([type(task.augmentation)] if task.augmentation else [])]
    used += [type(part) for part in model.modules()]
    codes: list[Code] = [kind for part in dict.fromkeys(used) if part is not Specification for kind in part.__mro__]
    functions = [task.model, task.loss, *(getattr(metric, "of", None) for metric in task.metrics)]
    given: dict[str, Any] = {"step": task.step, "scheduler": task.scheduler, "optimizer": task.optimizer}
    given |= {"collate": getattr(task.train, "collate", None), "test batches": getattr(task.test, "collate", None)}
    given |= {"test_step": task.test_step, "update": task.update}
    if not isinstance(task.augmentation, Augmentation):  # that has its settings in the digest of the data
        given["augmentation"] = getattr(task.augmentation, "function", task.augmentation)
    functions += filter(callable, given.values())
    if isinstance(model, AdaptedModel):
        functions += model.own_code()
    codes += [_code(function) for function in functions if function is not None]
    codes = [code for code in codes if code.__module__.partition(".")[0] not in NEVER_YOURS]
    fingerprint = {
        "manyhands": __version__,
        "revisions": revisions_of(specification, task, model),
        "files": _digests(codes) | _lambdas(given) | _settings(task),
        "arguments": _arguments(specification, task, model, given),
        "data": data_digest(task, task.train.digest, task.test.digest),
        "sampling": task.loader.digest if task.loader else "",
        "model": _model_digest(str(model), specification, task, model),
        "own": [name for part in parts if (name := _own_name(part))],
    }
    if commit := hub_revision(task):
        fingerprint["hub_revision"] = commit
    return fingerprint


def _model_digest(layers: str, specification: Specification, task: "Task", model: "nn.Module") -> str:
    """``layers``: the model as PyTorch prints it."""
    from manyhands.tasks.keras_models import AdaptedModel

    settings = [model.settings()] if isinstance(model, AdaptedModel) else []
    return _digest(layers, *_weights(specification, task), *settings)


def model_digest_of_other_torch(experiment: "Experiment") -> str | None:
    """Older versions of PyTorch print a norm layer without its ``bias``. None if the model has no such layer."""
    model = experiment.architecture.meta_module
    layers, norms = _BIAS_OF_NORM.subn(r"\1", str(model))
    if not norms:  # this may be an older version
        layers, norms = _AFFINE_OF_NORM.subn(r"\1\2, bias=\2", layers)
    return _model_digest(layers, experiment.specification, experiment.task, model) if norms else None


def _arguments(specification: Specification, task: "Task", model: "nn.Module", given: Json) -> dict[str, str]:
    """For each part of a run that was made with values of yours, a digest of them."""
    texts = {
        name: arguments.of_function(one, keeps_no_log=name in ("optimizer", "scheduler"))
        for name, one in {"loss": task.loss, **given}.items()
    }
    texts["metrics"] = arguments.of_function(tuple(getattr(metric, "of", None) for metric in task.metrics))
    if not _is_built_in(task):
        texts["model"] = arguments.of_model(task.original_model, model)
    for part in parts_of(specification):
        texts.setdefault(type(part).__name__, []).extend(arguments.beside_fields(part))
    return {name: _digest(*found) for name, found in texts.items() if found}


def _is_built_in(task: "Task") -> bool:
    """Whether a function of the package makes the model. Its arguments are in the name of the task."""
    return task.given_model is None and _code(task.original_model).__module__.partition(".")[0] == "manyhands"


def data_digest(task: "Task", train: str, test: str, *, with_classes: bool = True) -> str:
    """A digest of the data of a task, from those of its samples."""
    groups = "" if task.groups is None else str(list(task.groups))
    groups += "" if task.test_groups is None else str(task.test_groups.tolist())
    if task.offers_groups:  # stored runs have the same samples without them
        groups = ""
    about = without_addresses(repr((tuple(task.classes) * with_classes, task.mean, task.std, task.augmentation)))
    about += "" if task.validation is None else task.validation.digest
    return _digest(train, test, groups, about)


def _settings(task: "Task") -> dict[str, str]:
    """Digests of what a task says about its scheduler, statistics, inputs and loss, if anything."""
    settings: dict[str, object] = {
        "scheduler_interval": task.scheduler and task.scheduler_interval,
        "statistics": task.statistics,
    }
    settings |= {"reduction": task.reduction, "scale_inputs": task.scale_inputs is not None and str(task.scale_inputs)}
    settings |= {"test_batch_size": task.test_batch_size}
    if task.schema and "schema=" in task.name:  # its scaling is in the model, and so not in the digest of the data
        settings["the schema"] = task.schema.digest
    return {name: _digest(repr(value)) for name, value in settings.items() if value}


def _lambdas(functions: dict[str, Any]) -> dict[str, str]:
    """Digests of the lambdas among some functions, which are often in the part of a file that does not count."""
    digests = {}
    for name, function in functions.items():
        if callable(function) and (code := _code(function)).__qualname__ == "<lambda>" and _file(code):
            with suppress(OSError):
                digests[f"the lambda for {name}"] = _digest(*inspect.getsource(code).split())
    return digests


def _weights(specification: Specification, task: "Task") -> Iterator[str]:
    """A digest of the weights that the run starts with, unless a function makes them."""
    if (given := task.given_model) is not None:
        from torch.nn.parameter import is_lazy

        from manyhands.tasks.sources import digest_of

        yield digest_of([tensor for tensor in given.state_dict().values() if not is_lazy(tensor)])
    if specification.pretrained:
        with weights_file(Path(specification.pretrained)).open("rb") as file:
            yield hashlib.file_digest(file, "sha256").hexdigest()


def _code(function: Callable[..., Any]) -> Code:
    while isinstance(function, partial):
        function = getattr(function, "__wrapped__", function.func)
    return function if isinstance(function, type | FunctionType) else type(function)


def own_changes(before: Json, now: Json) -> str:
    """What has changed of your code, the data and the model: ``mine.py and the data changed``; empty if nothing has."""
    old, new = before["files"], now["files"]
    files = [name for name, digest in new.items() if digest not in old.values()]
    if not files and sorted(old.values()) != sorted(new.values()):
        files = ["its code"]
    parts = [*files, *(f"the {part}" for part in ("data", "model") if before[part] != now[part])]
    if "sampling" in before and before["sampling"] != now.get("sampling"):
        parts.append("the DataLoader")
    if "hub_revision" in before and before["hub_revision"] != now.get("hub_revision"):
        parts.append("the model's revision on the hub")
    if not parts and "arguments" in before:
        old, new = before["arguments"], now["arguments"]
        parts = [f"the settings of '{name}'" for name in old | new if old.get(name) != new.get(name)]
    return f"{' and '.join(parts)} changed" if parts else ""


def _digest(*texts: str) -> str:
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:16]


# ---- the code that classes and functions use


def _file(code: Code) -> Path | None:
    """The file that defines a class or function; None if it was typed into a notebook or at a prompt.

    Some notebooks are Python files whose cells are functions, so the file must define the name itself.
    """
    named = getattr(sys.modules.get(code.__module__), "__file__", None)
    file, name = _resolved(Path(named or "").absolute()), code.__qualname__.partition(".")[0]
    if not named or not file.is_file():  # such as <stdin>
        return None
    if is_installed(file) or name == "<lambda>":
        return file
    defined = any(name in statement.defines for statement in _statements(file, file.stat().st_mtime_ns))
    return file if defined else None


@cache
def _resolved(file: Path) -> Path:
    """Resolve a path. It must be absolute: the result is cached, and the current folder can change."""
    return file.resolve()


def _own_name(code: Code) -> str:
    """``FILE.py:NAME`` of a class in a file of the user, where possible from the current folder; otherwise empty."""
    file = _file(code)
    if not file or is_installed(file):
        return ""
    shown = file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file
    return f"{shown.as_posix()}:{code.__qualname__}"


def _digests(codes: Iterable[Code]) -> dict[str, str]:
    """For each file that the code uses, by its path from the folder of imports, a digest of the part that is used."""
    digests: dict[str, str] = {}
    used: dict[tuple[Path, Path], set[_Statement]] = {}
    left: list[tuple[Path, Path, str]] = []
    codes = list(codes)
    for code in codes:  # and those that code from a notebook has imported
        if not (file := _file(code)):
            typed = _Typed(code.__module__)
            typed.add(code)
            digests[code.__qualname__] = _digest(*typed.texts)
            codes += [other for other in typed.imported if other not in codes]
            left += [_whole(module) for module in typed.modules]
            continue
        root = file.parents[code.__module__.count(".") + (file.name == "__init__.py")]
        if is_installed(file):
            digests[file.relative_to(root).as_posix()] = _whole_digest(file, file.stat().st_mtime_ns)
        else:
            left.append((root, file, code.__qualname__.partition(".")[0]))
    seen = set()
    while left:
        if (place := left.pop()) in seen:
            continue
        seen.add(place)
        root, file, name = place
        chosen = used.setdefault((root, file), set())
        for statement in _statements(file, file.stat().st_mtime_ns):
            if statement not in chosen and (name in (ALL, "<lambda>", *statement.defines) or not statement.defines):
                chosen.add(statement)
                left += [(root, file, other) for other in statement.names]
                left += [found for one in statement.imports if (found := _find(root, file, *one))]
    for (root, file), chosen in used.items():
        texts = [statement.text for statement in _statements(file, file.stat().st_mtime_ns) if statement in chosen]
        digests[file.relative_to(root).as_posix()] = _digest(*texts)
    return dict(sorted(digests.items()))


@cache
def _whole_digest(file: Path, changed: int) -> str:
    """The digest of a whole file. ``changed``, the time of its last change, keeps the cache up to date."""
    return _digest(file.read_text(encoding="utf-8", errors="replace"))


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
def _statements(file: Path, changed: int) -> tuple[_Statement, ...]:
    """The statements of a file, which last changed then; not those for type checkers or for running it as a program."""
    body = _WithoutTexts().visit(syntax.parse(file.read_bytes())).body
    aside = ("if TYPE_CHECKING", "if __name__ ==")
    return tuple(_read(node) for node in body if not ast.unparse(node).startswith(aside))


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
            source = textwrap.dedent(inspect.getsource(function))
            self.texts.append(ast.unparse(_WithoutTexts().visit(syntax.parse(source))))
        except SyntaxError:  # part of a statement, such as a lambda
            self.texts.append(source)
        except OSError:  # from a prompt or the standard input
            self.texts += _instructions(function.__code__)
            self._add_all([function.__defaults__, function.__kwdefaults__])
        for name in sorted(_globals_of(function.__code__) & function.__globals__.keys()):
            self.texts.append(name)
            self.add(function.__globals__[name])
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it has no value yet
                self.add(cell.cell_contents)


def _instructions(code: CodeType) -> Iterator[str]:
    """What a function without a text does, for this version of Python."""
    yield str(code.co_varnames)
    for step in dis.get_instructions(code):
        if isinstance(step.argval, CodeType):
            yield from _instructions(step.argval)
        else:
            values = sorted(map(repr, step.argval)) if isinstance(step.argval, frozenset) else step.argrepr
            yield f"{step.opname} {values}"


def _globals_of(code: CodeType) -> set[str]:
    """The global names that a function uses, also in functions inside it."""
    names = {str(step.argval) for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    return names.union(*(_globals_of(inner) for inner in code.co_consts if isinstance(inner, CodeType)))
