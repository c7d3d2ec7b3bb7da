"""Your own Python files: studies (``--from FILE.py``), and ``FILE.py:NAME`` for a task, a strategy or a part of it.

Like a script, such a file can import the modules next to it. It runs as a module under its own name, so other
processes find its classes.
"""

import codecs
import inspect
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import MISSING, fields
from functools import cache
from importlib.util import decode_source
from pathlib import Path
from sysconfig import get_path
from types import ModuleType
from typing import Any, TypeVar

from manyhands.utils.config.text_files import check_size, line_at, read_bytes
from manyhands.utils.errors import RunError, UserError, brief

_PLACE = "__manyhands_place__"
"""the attribute in which `run_file` notes the absolute path of a module"""
_CHANGED = "__manyhands_changed__"
"""attribute of the modules made here: when their file last changed; such a module may be replaced by another one"""

DRIVE = r"(?:[A-Za-z]:(?=[\\/]))?"
"""a pattern for the ``C:`` with which a path may begin; any other colon ends the path"""

T = TypeVar("T")


def split_name(text: str) -> tuple[str, str]:
    """The name and the options of ``gossip:every=2`` or ``FILE.py:NAME:every=2``."""
    match = re.fullmatch(rf"({DRIVE}[^:]*\.py:\w*|[^:]*):?(.*)", text.strip(), re.DOTALL)
    assert match
    return match[1], match[2]


def file_of(name: str) -> Path | None:
    """The file of ``FILE.py:NAME``; None if the name has another form."""
    file = name.rpartition(":")[0]
    return Path(file) if file.endswith(".py") else None


def load_class(name: str, base: type[T], title: str) -> type[T]:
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
    if "__dataclass_fields__" not in own and ("__init__" in own or inspect.get_annotations(kind)):
        decorator = "@dataclass(frozen=True, kw_only=True)"
        raise UserError(f"{file}: write the options of {kind.__name__} as fields, and {decorator} above the class")
    if without := [one.name for one in fields(kind) if one.default is MISSING and one.default_factory is MISSING]:
        raise UserError(f"{file}: give the option {without[0]} of {kind.__name__} a default")


def name_of_class(kind: type) -> str:
    """``random-pairs`` for ``RandomPairs``."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "-", kind.__name__).lower()


def is_of_package(kind: type) -> bool:
    """Whether a class is built in, and not your own."""
    return kind.__module__.partition(".")[0] == "manyhands"


NEVER_YOURS = ("manyhands", "torch", *sys.stdlib_module_names)
_INSTALLED = Path(__file__).parents[2], Path(get_path("stdlib"))


@cache
def is_installed(file: Path) -> bool:
    """Whether a file belongs to Python, to manyhands or to another installed package."""
    return not {"site-packages", "dist-packages"}.isdisjoint(file.parts) or any(map(file.is_relative_to, _INSTALLED))


def is_yours(module: str) -> bool:
    """Whether a module is neither installed nor a part of Python."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return module.partition(".")[0] not in NEVER_YOURS and not (file and _is_installed_file(file))


@cache
def _is_installed_file(file: str) -> bool:
    return is_installed(Path(file).resolve())


def own_modules() -> list[ModuleType]:
    """The modules of all files of your own that this program has run."""
    return [module for module in list(sys.modules.values()) if hasattr(module, _CHANGED)]


def loaded(file: Path) -> ModuleType | None:
    """The module of a file of your own that this program has run already."""
    place = file.resolve()
    if is_installed(place):
        return None
    for name, module in list(sys.modules.items()):
        found = Path(getattr(module, "__file__", None) or ".")
        if found.name != file.name:
            continue
        found = Path(vars(module).get(_PLACE, found))
        is_located = found.is_absolute() or name == "__main__"  # a relative path would match a file in any folder
        if is_located and found.resolve() == place:
            return module
    return None


def run_file(path: Path, purpose: str) -> ModuleType:
    """Run the file and return its module; a file that has not changed since is not run again.

    Raises UserError, one line that names the file and the line in it, if anything in the file fails. `purpose` says
    what the file is for; it is shown if the file cannot be read.
    """
    name, file = path.stem, path.resolve()
    try:
        changed = file.stat().st_mtime_ns
        source = _source(path)
    except OSError as error:
        raise UserError(f"cannot read {path} ({error.strerror}): {purpose}") from None
    known = sys.modules.get(name)
    at = getattr(known, _PLACE, None) or getattr(known, "__file__", None)
    if known and at and Path(at).resolve() == file and getattr(known, _CHANGED, changed) == changed:
        return known  # a module that was imported the usual way has no such attribute
    if name in sys.stdlib_module_names or (known and not hasattr(known, _CHANGED)):
        raise UserError(f"{path}: there is already a module called {name}: rename the file")
    folder = str(file.parent)
    with suppress(ValueError):
        sys.path.remove(folder)
    sys.path.insert(0, folder)
    module = ModuleType(name)
    module.__file__ = str(path)
    setattr(module, _PLACE, str(file))
    setattr(module, _CHANGED, changed)
    sys.modules[name] = module
    try:
        with errors_name_the_line(path):
            exec(compile(source, str(path), "exec"), module.__dict__)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _source(file: Path) -> bytes:
    """The bytes of a Python file. Only Python's own encodings are allowed, because other processes import it."""
    check_size(file)
    source = file.read_bytes() if file.is_dir() else read_bytes(file)
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UserError(f"{file} is saved as UTF-16, which Python cannot run: save it as UTF-8")
    try:
        decode_source(source)
    except (SyntaxError, UnicodeDecodeError):
        text = source.decode(errors="replace")
        if (place := text.find("\ufffd")) >= 0:
            raise UserError(f"{file}, line {line_at(text, place)} is not UTF-8: save the file as UTF-8") from None
    return source


@contextmanager
def errors_name_the_line(path: Path) -> Iterator[None]:
    """Turn any error in the file's code into a UserError of one line that names the file and the line in it."""
    try:
        yield
    except SyntaxError as error:
        where = f"{error.filename or path}, line {error.lineno or 1}"
        raise UserError(f"{where}: {error.msg}") from None
    except (Exception, SystemExit) as error:
        raise _at(path, error) from None


def _at(path: Path, error: BaseException) -> UserError:
    """The error with the last line that led to it in the file or in a file next to it."""
    folder = path.resolve().parent
    frames = traceback.extract_tb(error.__traceback__)
    files = [frame for frame in frames if not frame.filename.startswith("<")]  # such as <frozen importlib>
    ours = [frame for frame in files if Path(frame.filename).resolve().parent == folder]
    where = f"{ours[-1].filename}, line {ours[-1].lineno}" if ours else str(path)
    kind = "" if isinstance(error, UserError) else f"{type(error).__name__}: "
    return UserError(f"{where}: {kind}{str(error) or 'no reason given'}")


@contextmanager
def blaming(what: str, kind: type[Exception] = UserError, advice: str = "") -> Iterator[None]:
    """Turn an error of your code into one line: ``what`` fails, why, and where."""
    try:
        yield
    except (UserError, RunError):
        raise
    except Exception as error:
        raise kind(f"{what}: {in_one_line(error)}{advice}") from error


def without_addresses(text: str) -> str:
    """The ``repr`` of an object, as it is in every process."""
    return re.sub(r" at 0x[0-9a-fA-F]+", "", text)


def is_own_fault(error: BaseException) -> bool:
    """Whether an error comes from your own code or a model's forward pass, and not from a defect of the package."""
    frames = traceback.extract_tb(error.__traceback__)
    files = [Path(frame.filename).resolve() for frame in frames if not frame.filename.startswith("<")]
    in_model = any(
        file.parts[-3:] in (("nn", "modules", "module.py"), ("torch", "nn", "functional.py")) for file in files
    )
    return in_model or len(files) < len(frames) or not all(map(is_installed, files))


def in_one_line(error: BaseException) -> str:
    """An error in one line: what went wrong, and where in your own code, if it was there."""
    generated = "<frozen", "<string", "<eval"
    frames = [one for one in traceback.extract_tb(error.__traceback__) if not one.filename.startswith(generated)]
    own = [frame for frame in frames if not is_installed(Path(frame.filename).resolve())]
    where = f" ({own[-1].filename}, line {own[-1].lineno})" if own else ""
    reason = brief(error) or "no reason given"
    if "tensorflow" in sys.modules and fails_to_convert_tensor(error) and "keras.ops" not in reason:
        reason += " If the function is one of TensorFlow, replace it with one of keras.ops or torch"
    return f"{type(error).__name__}: {reason}{where}"


def fails_to_convert_tensor(error: BaseException) -> bool:
    """Whether another library has failed to make an array of a tensor, for example because it needs a gradient."""
    frames = traceback.extract_tb(error.__traceback__)
    return bool(frames) and frames[-1].name == "__array__"
