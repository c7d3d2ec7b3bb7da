"""What a host is about to run, in a form that hosts can compare. Only checksums of its files travel."""

import ast
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.project import Project, lines_of
from manyhands.utils.processes import shell

SECRET = re.compile(r"[\w.-]*(token|api.?key|password|secret)[ =]", re.IGNORECASE)
"""the start of an option whose value neither travels nor is compared"""


class ScriptFingerprint(NamedTuple):
    name: str
    lines: list[int]
    """a checksum of each"""
    neighbours: dict[str, int]
    """a checksum of each other file with code or settings, by its path from the script's folder"""
    imported: list[str]
    """the paths of those among them that the script imports"""
    arguments: list[str]

    @classmethod
    def of(cls, name: str, arguments: Sequence[str], *, is_module: bool, is_whole: bool = True) -> "ScriptFingerprint":
        """``is_whole``: with the other files."""
        file = _file_of_module(name) if is_module else Path(name)
        if not file:
            return cls(name, [], {}, [], _with_values(arguments))
        checksums = Project.of_script(str(file)).checksums() if is_whole else {}
        folder = file.parent.resolve()
        neighbours = {_from(folder, path): crc for path, crc in checksums.items()}
        neighbours.pop(file.name, None)
        imported = [_from(folder, path) for path in code_of(name, arguments, is_module=is_module)] if is_whole else []
        return cls(Path(name).name, list(map(crc32, _lines(file))), neighbours, imported, _with_values(arguments))

    def stale_code(self, other: "ScriptFingerprint", here: str, there: str) -> str:
        """Say how the scripts or the files that they import differ. ``here`` and ``there``: the hosts of both."""
        lines = enumerate(zip_longest(self.lines, other.lines), 1)
        line = next((number for number, (ours, theirs) in lines if ours != theirs), None)
        if self.name != other.name and (line or not self.lines):
            return f"the scripts differ: {here} runs {self.name}, but {there} runs {other.name}"
        if line:
            return f"{self.name} differs between {here} and {there}, first in line {line}"
        if names := [name for name in self._changed(other) if name in self.imported]:
            return f"files that {self.name} imports differ between {here} and {there}: {name_some(names, most=8)}"
        return ""

    def _changed(self, other: "ScriptFingerprint") -> list[str]:
        return [name for name, crc in self.neighbours.items() if other.neighbours.get(name, crc) != crc]

    def differences(self, other: "ScriptFingerprint", here: str, there: str) -> Iterator[str]:
        """Yield a warning for other files, and one for the arguments."""
        if names := [name for name in self._changed(other) if name not in self.imported]:
            yield f"files beside the script differ between {here} and {there}: {name_some(names, most=8)}"
        if self.arguments != other.arguments:
            ours, theirs = _without_common(self.arguments, other.arguments)
            yield f"the script's arguments differ: {here} has {ours}, where {there} has {theirs}"


def code_of(name: str, arguments: Sequence[str], *, is_module: bool) -> set[Path]:
    """Return a script, the Python files among its arguments, and the files of its project that they import.

    This reads only their import statements. The ranks later compare the modules that they have really imported.
    """
    script = _file_of_module(name) if is_module else Path(name)
    root = Path.cwd() if is_module else Path(name).resolve().parent
    named = [word.rpartition("=")[2] for word in arguments if word.endswith(".py")]
    found, waiting = set[Path](), [Path(os.path.abspath(path)) for path in (script, *named) if path]
    while waiting:
        if (file := waiting.pop()) not in found and os.path.isfile(file):
            found.add(file)
            with suppress(OSError, SyntaxError, ValueError):  # Python has the error for that
                waiting += _imports_of(file, root)
    return found


def _imports_of(file: Path, root: Path) -> Iterator[Path]:
    """Yield each file for which an import statement may stand."""
    for node in ast.walk(ast.parse(file.read_bytes())):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level, package = (node.level, node.module or "") if isinstance(node, ast.ImportFrom) else (0, "")
        for alias in node.names:
            path = Path(os.path.normpath(file / ("../" * level))) if level else root
            for part in filter(None, [*package.split("."), *alias.name.split(".")]):
                path /= part
                yield from (path / "__init__.py", Path(f"{path}.py"))


def _from(folder: Path, path: Path | str) -> str:
    return Path(os.path.relpath(path, folder)).as_posix()


def _lines(file: Path) -> list[bytes]:
    try:
        return lines_of(file)
    except OSError:
        return []


def _file_of_module(name: str) -> Path | None:
    """Python's own search would run the module's packages."""
    for folder in (os.getcwd(), *sys.path):
        path = Path(folder, *name.split("."))
        for file in (path / "__main__.py", Path(f"{path}.py")):
            if os.path.isfile(file):
                return file
    return None


def _with_values(arguments: Sequence[str]) -> list[str]:
    """The arguments, with each option and its values as one text."""
    groups: list[list[str]] = []
    for word in arguments:
        if groups and groups[-1][0].startswith("-") and not word.startswith("-"):
            groups[-1].append(word)
        else:
            groups.append([word])
    return [_without_secret(shell.join(group)) for group in groups]


def _without_secret(option: str) -> str:
    secret = SECRET.match(option)
    return f"{secret[0]}…" if secret else option


def _without_common(first: list[str], second: list[str]) -> tuple[str, str]:
    only_first = [option for option in first if option not in second]
    only_second = [option for option in second if option not in first]
    if not (only_first or only_second):  # only their order differs
        only_first, only_second = first, second
    return " ".join(only_first) or "nothing", " ".join(only_second) or "nothing"
