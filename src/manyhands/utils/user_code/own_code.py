"""Your own code: how it is named, how it is told from installed code, and how its errors become one line."""

import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from sysconfig import get_path

from manyhands.utils.errors import RunError, UserError, brief

DRIVE = r"(?:[A-Za-z]:(?=[\\/]))?"
"""a pattern for the ``C:`` with which a path may begin; any other colon ends the path"""


def split_name(text: str) -> tuple[str, str]:
    """The name and the options of ``gossip:every=2`` or ``FILE.py:NAME:every=2``."""
    match = re.fullmatch(rf"({DRIVE}[^:]*\.py:\w*|[^:]*):?(.*)", text.strip(), re.DOTALL)
    assert match
    return match[1], match[2]


def file_of(name: str) -> Path | None:
    """The file of ``FILE.py:NAME``; None if the name has another form."""
    file = name.rpartition(":")[0]
    return Path(file) if file.endswith(".py") else None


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
    except UserError, RunError:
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
    if lacks_await(error):
        reason += ": write await before the call that returns it"
    return f"{type(error).__name__}: {reason}{where}"


def lacks_await(error: BaseException) -> bool:
    """Whether code has used a coroutine in the place of its result."""
    return isinstance(error, TypeError | AttributeError) and bool(re.search(r"\bcoroutine\b", str(error)))


def fails_to_convert_tensor(error: BaseException) -> bool:
    """Whether another library has failed to make an array of a tensor, for example because it needs a gradient."""
    frames = traceback.extract_tb(error.__traceback__)
    return bool(frames) and frames[-1].name == "__array__"
