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

from manyhands.utils.system import shell

MOST_NEIGHBOURS = 200
SECRET = re.compile(r"[\w.-]*(token|api.?key|password|secret)[ =]", re.IGNORECASE)
"""the start of an option whose value neither travels nor is compared"""


class ScriptFingerprint(NamedTuple):
    name: str
    lines: list[int]
    """a checksum of each"""
    neighbours: dict[str, int]
    """a checksum of each other Python file in the script's folder"""
    arguments: list[str]

    @classmethod
    def of(cls, name: str, arguments: Sequence[str], *, is_module: bool) -> "ScriptFingerprint":
        file = _file_of_module(name) if is_module else Path(name)
        if not file:
            return cls(name, [], {}, _with_values(arguments))
        others = sorted(other for other in file.parent.glob("*.py") if other != file and other.is_file())
        neighbours = {other.name: crc32(b"\n".join(_lines(other))) for other in others[:MOST_NEIGHBOURS]}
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
            yield f"files beside the script differ between {here} and {there}: {', '.join(names)}"
        if self.arguments != other.arguments:
            ours, theirs = _without_common(self.arguments, other.arguments)
            yield f"the script's arguments differ: {here} has {ours}, where {there} has {theirs}"


def _lines(file: Path) -> list[bytes]:
    """Without their ends, which depend on the editor."""
    try:
        return file.read_bytes().rstrip().splitlines()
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
