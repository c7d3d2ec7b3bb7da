"""Runs your own Python files: studies (``--from FILE.py``), and ``FILE.py:NAME`` for a task or a part of a run.

Like a script, such a file can import the modules next to it. It runs as a module under its own name, so other
processes find its classes. Python knows only one module of each name. So if two folders have a ``helper.py``, the one
of the folder in use is in ``sys.modules``, and the other one waits here. What your program has imported by itself only
steps aside while a file runs.
"""

import codecs
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import MISSING, fields
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType
from typing import Any

from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import check_size, line_at, read_bytes
from manyhands.utils.user_code.known_files import note_run
from manyhands.utils.user_code.loaded_source import Namespace, keep_text, loaded_text, own_file
from manyhands.utils.user_code.own_code import errors_name_the_line, file_of, is_installed
from manyhands.utils.user_code.reachable import own_functions
from manyhands.utils.user_code.signatures import annotated_names, signature

_WAS_RUN = "__manyhands_was_run__"
"""attribute of the modules that `run_file` has made; it may replace them"""
_waiting: defaultdict[Path, dict[str, ModuleType]] = defaultdict(dict)
"""for each folder, its modules whose names another folder has taken"""
_entered: dict[Path, set[str]] = {}
"""for each folder from which a file has been run, the packages that the program had imported from it by itself"""


def load_class[T](name: str, base: type[T], title: str) -> type[T]:
    """Your own class ``FILE.py:NAME``; raises UserError if it is no subclass of ``base``, which is called ``title``."""
    file = file_of(name)
    assert file
    module = run_file(file, f"write the name of a built-in {title}, or FILE.py:NAME")
    wanted = name.rpartition(":")[2]
    found = getattr(module, wanted, None)
    if not isinstance(found, type) or not issubclass(found, base):
        own = [key for key, one in vars(module).items() if isinstance(one, type) and issubclass(one, base)]
        there = [key for key in own if getattr(module, key).__module__ == module.__name__]
        hint = f"choose from {', '.join(there)}" if there else f"it has no class that inherits from {base.__name__}"
        raise UserError(f"{file} has no {title} '{wanted}': {hint}")
    _check_options(found, file)
    return found


def _check_options(kind: Any, file: Path) -> None:
    """Raise UserError if the options of a class are not fields with defaults, which the command line can offer."""
    own = vars(kind)
    parameters = list(signature(kind.__init__).parameters.values())[1:]
    is_named = [parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) for parameter in parameters]
    takes_arguments = "__init__" in own and any(is_named)
    if "__dataclass_fields__" not in own and (takes_arguments or annotated_names(kind)):
        decorator = "@dataclass(frozen=True, kw_only=True)"
        raise UserError(f"{file}: write the options of {kind.__name__} as fields, and {decorator} above the class")
    if without := [one.name for one in fields(kind) if one.default is MISSING and one.default_factory is MISSING]:
        raise UserError(f"{file}: give the option {without[0]} of {kind.__name__} a default")


def own_modules() -> list[ModuleType]:
    """Return the modules of the files that `run_file` has run."""
    return [module for module in list(sys.modules.values()) if hasattr(module, _WAS_RUN)]


def loaded_files() -> dict[Path, ModuleType]:
    """Return the modules of all your files that this program has run or imported, by absolute path."""
    modules = [module for modules in (*_waiting.values(), sys.modules) for module in list(modules.values())]
    return {file: module for module in modules if (file := own_file(getattr(module, "__dict__", {})))}


def loaded(file: Path) -> ModuleType | None:
    """Return the module of a file of yours that this program has certainly run already."""
    module = loaded_files().get(file.resolve())
    if module is None or hasattr(module, _WAS_RUN):
        return module
    return module if Path(str(module.__file__)).is_absolute() else None  # the current folder may have changed


def from_here(file: Path) -> Path:
    """Return a path from the current folder, if the file is below it."""
    return file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file


def module_of(code: Any) -> ModuleType | None:
    """Return the module that defines a class or function, also while another folder is in use."""
    for modules in _waiting.values():
        module = modules.get(code.__module__)
        has_globals = module is not None and getattr(code, "__globals__", None) is vars(module)
        if has_globals or getattr(module, code.__qualname__.partition(".")[0], None) is code:
            return module
    return sys.modules.get(code.__module__)


def run_file(path: Path, purpose: str) -> ModuleType:
    """Run the file and return its module; a file that has not changed since is not run again.

    Raises UserError, one line that names the file and the line in it, if anything in the file fails. `purpose` says
    what the file is for; it is shown if the file cannot be read.
    """
    name, file = path.stem, path.resolve()
    try:
        file.stat()  # its error, unlike that of the reader, gets the purpose
        source = _source(path)
    except OSError as error:
        raise UserError(f"cannot read {path} ({error.strerror}): {purpose}") from None
    note_run(file)
    if file.parent not in _entered:
        _entered[file.parent] = {package for package, home in _homes(sys.modules).items() if home == file.parent}
    _enter(file.parent)
    known = sys.modules.get(name)
    is_imported = known is not None and not hasattr(known, _WAS_RUN)
    if known and _is_made_from(known, file) and (is_imported or loaded_text(vars(known)) == source):
        return known
    if is_imported or name in sys.stdlib_module_names:
        raise UserError(f"{path}: there is already a module called {name}: rename the file")
    _search_first(file.parent)
    module = ModuleType(name)
    module.__file__ = str(path)
    setattr(module, _WAS_RUN, True)
    keep_text(vars(module), file, source)
    sys.modules[name] = module
    try:
        with _without_namesakes(file.parent), errors_name_the_line(path):
            exec(compile(source, str(path), "exec"), module.__dict__)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _is_made_from(module: ModuleType, file: Path) -> bool:
    named = own_file(vars(module)) or getattr(module, "__file__", None)
    return named is not None and Path(named).resolve() == file


def _source(file: Path) -> bytes:
    """The bytes of a Python file. Only Python's own encodings are allowed, because other processes import it."""
    check_size(file)
    source = file.read_bytes() if file.is_dir() else read_bytes(file)
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UserError(f"{file} is saved as UTF-16, which Python cannot run: save it as UTF-8")
    try:
        decode_source(source)
    except SyntaxError, UnicodeDecodeError:
        text = source.decode(errors="replace")
        if (place := text.find("\ufffd")) >= 0:
            raise UserError(f"{file}, line {line_at(text, place)} is not UTF-8: save the file as UTF-8") from None
    return source


# ---- modules of one name in several folders


def use_folders_of(*parts: object) -> None:
    """Let imports find the modules that lie beside the code of these parts of a run.

    Raises UserError if the code uses a module whose name then stands for another one.
    """
    if not any(_waiting.values()):
        return
    namespaces = [function.__globals__ for function in own_functions(*parts)]
    for folder in filter(None, dict.fromkeys(map(_folder_of, namespaces))):
        _enter(folder)
    for used in namespaces:
        imported = getattr(sys.modules.get(used.get("__name__", "")), "__dict__", {})
        file, namesake = own_file(used), own_file(imported)
        is_hidden = file and namesake and file != namesake and used["__name__"] != "__main__"
        if is_hidden and loaded_text(used) != loaded_text(imported):
            raise UserError(f"the run uses both {namesake} and {file}, which Python cannot tell apart: rename one")


def _enter(folder: Path) -> None:
    """Put the modules of a folder into ``sys.modules``, in place of those of other folders with files that were run."""
    hiding = _hiding(folder)
    others = {package: home for package, home in hiding.items() if not _is_of_program(package, home)}
    for package, home in others.items():
        _waiting[home] |= _take_out(package)
    returning = [name for name in _waiting[folder] if name.partition(".")[0] not in hiding.keys() - others.keys()]
    sys.modules.update({name: _waiting[folder].pop(name) for name in returning})
    if others or returning:
        _search_first(folder)


@contextmanager
def _without_namesakes(folder: Path) -> Iterator[None]:
    """Inside the ``with`` block, the program's own modules do not hide the files of a folder."""
    hidden = {package: _take_out(package) for package in _hiding(folder)}
    try:
        yield
    finally:
        for package, modules in hidden.items():
            _waiting[folder] |= _take_out(package)
            sys.modules.update(modules)


def _take_out(package: str) -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == package}


def _is_of_program(package: str, home: Path) -> bool:
    return home not in _entered or package in _entered[home]


def _hiding(folder: Path) -> dict[str, Path]:
    """Return the loaded packages of yours that hide files of a folder, each with its own folder."""
    if is_installed(folder):
        return {}
    entries = {entry.stem for entry in folder.glob("*")}  # large libraries load ten thousand modules of other names
    homes = _homes({name: module for name, module in sys.modules.copy().items() if name.partition(".")[0] in entries})
    return {package: home for package, home in homes.items() if home != folder and _offers(folder, package)}


def _homes(modules: dict[str, ModuleType]) -> dict[str, Path]:
    """Return the folder of each package of yours among these modules."""
    namespaces = {name: getattr(module, "__dict__", {}) for name, module in list(modules.items())}
    return {name.partition(".")[0]: home for name, space in namespaces.items() if (home := _folder_of(space))}


def _offers(folder: Path, package: str) -> bool:
    """Whether an import of this name would find it in a folder, if the loaded module were not there."""
    if package.startswith("__"):  # the program itself
        return False
    if (folder / f"{package}.py").is_file() or (folder / package / "__init__.py").is_file():
        return True
    is_namespace = not getattr(sys.modules.get(package), "__file__", None)  # any other package would come first
    return is_namespace and (folder / package).is_dir()


def _folder_of(namespace: Namespace) -> Path | None:
    """Return the folder from which a module of yours was imported; None for any other module."""
    if not (file := own_file(namespace)):
        return None
    if _WAS_RUN not in namespace and (named := Path(namespace["__file__"])).is_absolute():
        file = named.parent.resolve() / named.name  # a link belongs to the folder that it is in
    return import_root(file, str(namespace.get("__name__")))


def import_root(file: Path, module: str) -> Path:
    """Return the folder from which a file is imported as the module of this name."""
    depth = module.count(".") + (file.name == "__init__.py")
    return file.parents[min(depth, len(file.parents) - 1)]


def _search_first(folder: Path) -> None:
    with suppress(ValueError):
        sys.path.remove(str(folder))
    sys.path.insert(0, str(folder))
