"""What a host is about to run, in a form that hosts can compare. Only checksums of its files travel."""

import os
import re
import sys
from collections.abc import Iterator, Sequence
from difflib import SequenceMatcher
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from manyhands.clusters.launch.addresses import name_some
from manyhands.clusters.launch.project import Project, lines_of
from manyhands.utils.system import shell

SECRET = re.compile(r"[\w.-]*(token|api.?key|password|secret)[ =]", re.IGNORECASE)
"""the start of an option whose value neither travels nor is compared"""


class ScriptFingerprint(NamedTuple):
    name: str
    lines: list[int]
    """a checksum of each"""
    neighbours: dict[str, int]
    """a checksum of each other file with code or settings, by its path from the script's folder"""
    arguments: list[str]

    @classmethod
    def of(cls, name: str, arguments: Sequence[str], *, is_module: bool, is_whole: bool = True) -> "ScriptFingerprint":
        """``is_whole``: with the other files. ``--ssh`` compares those itself."""
        file = _file_of_module(name) if is_module else Path(name)
        if not file:
            return cls(name, [], {}, _with_values(arguments))
        checksums = Project.of_script(str(file)).checksums() if is_whole else {}
        folder = file.parent.resolve()
        neighbours = {Path(os.path.relpath(path, folder)).as_posix(): crc for path, crc in checksums.items()}
        neighbours.pop(file.name, None)
        return cls(Path(name).name, list(map(crc32, _lines(file))), neighbours, _with_values(arguments))

    def differences(self, other: "ScriptFingerprint", here: str, there: str) -> Iterator[str]:
        """Yield a warning for each kind. ``here`` and ``there``: the hosts of this script and of the other."""
        lines = enumerate(zip_longest(self.lines, other.lines), 1)
        line = next((number for number, (ours, theirs) in lines if ours != theirs), None)
        if self.name != other.name and (line or not self.lines):
            yield f"the scripts differ: {here} runs {self.name}, but {there} runs {other.name}"
        elif line:
            yield f"{self.name} differs between {here} and {there}, first in line {line}"
        if names := [name for name, crc in self.neighbours.items() if other.neighbours.get(name, crc) != crc]:
            yield f"files beside the script differ between {here} and {there}: {name_some(names, most=8)}"
        if self.arguments != other.arguments:
            ours, theirs = _without_common(self.arguments, other.arguments)
            yield f"the script's arguments differ: {here} has {ours}, where {there} has {theirs}"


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
    only_first, only_second = [], []
    for change, start, end, other_start, other_end in SequenceMatcher(None, first, second).get_opcodes():
        if change != "equal":
            only_first += first[start:end]
            only_second += second[other_start:other_end]
    if sorted(only_first) == sorted(only_second):  # only their order differs
        only_first, only_second = first, second
    return " ".join(only_first) or "nothing", " ".join(only_second) or "nothing"
