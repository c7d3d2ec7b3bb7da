"""The warning about an old name: it points at the user's line, and the command line always shows it."""

import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_BETWEEN = ("manyhands", "importlib", "_frozen_importlib", "_frozen_importlib_external", "dataclasses", "abc")
"""packages whose frames can lie between the user's line and the warning"""

_printed: list[set[str]] = []
"""the lines that each running command has printed"""


def warn(old: str, new: str) -> None:
    """Warn at the innermost line that is the user's."""
    frame = sys._getframe(1)
    while frame.f_back and _is_between(frame):
        if module_of(frame) == "manyhands.cli.main":  # the user wrote no line, but a command
            warn_of_option(old, new)
            return
        frame = frame.f_back
    file, line = frame.f_code.co_filename, frame.f_lineno
    registry = frame.f_globals.setdefault("__warningregistry__", {})
    warnings.warn_explicit(_message(old, new), DeprecationWarning, file, line, module_of(frame) or file, registry)
    _print(f"{file}, line {line}: {old} is deprecated; use {new}")


def warn_of_option(old: str, new: str) -> None:
    """Warn about words on the command line."""
    warnings.warn_explicit(_message(old, new), DeprecationWarning, "command line", 1)
    _print(f"{old} is deprecated; use {new}")


@contextmanager
def on_the_command_line() -> Iterator[None]:
    """Also print each warning, once. Python hides them, except in the script that it was started with."""
    _printed.append(set())
    try:
        yield
    finally:
        _printed.pop()


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _message(old: str, new: str) -> str:
    return f"{old} is deprecated in manyhands; use {new}"  # filterwarnings in pyproject.toml looks for these words


def _is_between(frame: FrameType) -> bool:
    made_by_dataclass = frame.f_code.co_name == "__init__" and frame.f_code.co_filename == "<string>"
    return made_by_dataclass or module_of(frame).partition(".")[0] in _BETWEEN


def _print(line: str) -> None:
    if _printed and line not in _printed[-1]:
        _printed[-1].add(line)
        print(f"manyhands: warning: {line}", file=sys.stderr)
