"""The files that belong to a launched script: hosts copy them, or compare their code and settings."""

import os
import re
import stat
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from manyhands.utils.files.locks import is_claim

JOBS = "manyhands-jobs"
"""the folder for mirrors, journals and records, in the user's home on each machine"""
OWN_PREFIX = ".manyhands-"
"""the start of the names of our own bookkeeping and scratch files"""
UNMENTIONED = {".git", ".hg", ".svn", ".ssh", "__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache"}
"""folders that nobody expects in a copy"""
OF_TOOLS = {"wandb", "node_modules", ".pixi", ".tox"}
"""folders that a tool fills for one machine"""
ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
CODE = (".py", ".pyx", ".sh", ".c", ".cc", ".cpp", ".cu", ".h")
SETTINGS = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".jsonnet", ".env")
SETTINGS_OR_OUTPUT = (".json", ".txt")
"""A script may also write such files, so it is normal that only one host has them."""
OUTPUT = re.compile(r"\..*|runs|mlruns|outputs|(lightning_)?logs|checkpoint(s|-\d+)")
"""the names of folders whose files are not compared"""
LOG = re.compile(r"(.*[\W_])?(logs?|out|output|stdout|stderr|results?|metrics|history)([\W_\d].*)?\.(txt|json)")
"""the names of files that each host writes for itself"""
LARGEST_COMPARED = 1_000_000
"""bytes"""
MOST_COMPARED, MOST_SEARCHED, CROWDED = 2000, 50_000, 1000
"""files that hosts compare, entries among which they look for those, and entries from which a subfolder holds data"""


class Entry(NamedTuple):
    """A file, a folder or a link."""

    mode: int
    size: int = 0
    modified: int = 0
    """in nanoseconds"""
    target: str = ""
    """of a link"""

    @classmethod
    def of(cls, path: Path) -> "Entry | None":
        """Describe what is at this path, without following a link; None if there is nothing that can be copied."""
        try:
            status = path.lstat()
            if stat.S_ISLNK(status.st_mode):
                return cls(stat.S_IFLNK, target=os.readlink(path))
        except OSError:
            return None
        if stat.S_ISDIR(status.st_mode):
            return cls(stat.S_IFDIR)
        return cls(status.st_mode, status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def matches(self, other: "Entry | None", tick: int = 1) -> bool:
        """Whether both have the same content, as far as their kinds, sizes and times tell.

        ``tick``: the nanoseconds to which a disk has rounded one of the times down.
        """
        return other is not None and self._signs(tick) == other._signs(tick)

    def _signs(self, tick: int) -> tuple[int, int, int, str]:
        return stat.S_IFMT(self.mode), self.size, self.modified // tick, self.target


Listing = dict[str, Entry]
"""by their paths below a root. A folder comes before its content."""


class ProjectSurvey(NamedTuple):
    entries: Listing
    left_out: list[str]
    """environments, and what the user has excluded"""
    unreadable: list[str]
    secrets: list[str]
    """which the `Original` of ``--copy`` takes out of the entries"""


@dataclass(frozen=True)
class Project:
    """Some ``folders``, whose files are named by their paths below the ``root``."""

    root: Path
    folders: Sequence[Path]
    excluded: Sequence[str] = ()
    """patterns for the names or the paths of files and folders"""

    @classmethod
    def of_script(cls, script: str, excluded: Sequence[str] = ()) -> "Project":
        """Return the script's folder and the current one. ``script``: a path; empty for a module.

        The current folder does not count if it is the user's home, or has nothing to do with the script's.
        """
        current, own = Path.cwd(), Path(script).parent.resolve()
        root = Path(os.path.commonpath([current, own])) if current.anchor == own.anchor else own
        if holds_home(current) or root == root.parent or not current.is_relative_to(root):
            return cls(root, [own], excluded)
        return cls(root, [root] if root in (current, own) else [own, current], excluded)

    def name_of(self, path: Path) -> str:
        return path.relative_to(self.root).as_posix()

    def survey(self) -> ProjectSurvey:
        """List all that a copy must have."""
        survey = ProjectSurvey({}, [], [], [])
        for folder in self.folders:
            way = [path for path in [*reversed(folder.parents), folder] if self.root in path.parents]
            survey.entries.update({self.name_of(path): Entry(stat.S_IFDIR) for path in way})
        for path, entry in self._walk(survey):
            if not entry.target and not os.access(path, os.R_OK):
                survey.unreadable.append(self.name_of(path))
            else:
                survey.entries[self.name_of(path)] = self._resolved(path, entry)
        return survey

    def checksums(self) -> dict[str, int]:
        """Return one for each file of code or settings, by its path from the current folder. Data is not searched."""
        entries = islice(self._walk(ProjectSurvey({}, [], [], []), skips_data=True), MOST_SEARCHED)
        kinds = (*CODE, *SETTINGS, *SETTINGS_OR_OUTPUT)
        files = (path for path, _ in entries if path.name.endswith(kinds) and not LOG.fullmatch(path.name))
        return checksums_of(map(_from_current_folder, islice(files, MOST_COMPARED)))

    def _walk(self, survey: ProjectSurvey, *, skips_data: bool = False) -> Iterator[tuple[Path, Entry]]:
        """Yield the outer entries first, and note in the ``survey`` what is left out."""
        folders = deque(self.folders)
        while folders:
            folder, paths = folders.popleft(), list[Path]()
            with suppress(OSError):
                paths = sorted(folder.iterdir())
            if skips_data and folder not in self.folders and _holds_data(folder, paths):
                continue
            for path in paths:
                if _is_unmentioned(path.name) or not (entry := Entry.of(path)):
                    continue
                if self._is_excluded(path) or (not entry.is_file and _is_of_machine(path)):
                    survey.left_out.append(self.name_of(path))
                    continue
                yield path, entry
                if entry.is_folder:
                    folders.append(path)

    def _is_excluded(self, path: Path) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self.excluded for name in (path.name, self.name_of(path)))

    def _resolved(self, path: Path, entry: Entry) -> Entry:
        """A link within the project stays within a copy. One to another file stands for the content of that file."""
        if not entry.target:
            return entry
        target = Path(os.path.realpath(path))
        if any(target.is_relative_to(folder) for folder in self.folders):
            return entry._replace(target=os.path.relpath(target, path.parent))
        content = Entry.of(target)
        return content if content and content.is_file else entry._replace(target=str(target))


def holds_home(folder: Path) -> bool:
    return Path.home().resolve().is_relative_to(folder)


def checksums_of(paths: Iterable[str]) -> dict[str, int]:
    """Return one for each small file that can be read."""
    checksums = {}
    for path in paths:
        with suppress(OSError):
            if os.path.isfile(path) and os.path.getsize(path) <= LARGEST_COMPARED:
                checksums[path] = crc32(b"\n".join(lines_of(Path(path))))
    return checksums


def lines_of(file: Path) -> list[bytes]:
    """Return them without their ends, which depend on the editor. Raises OSError."""
    return file.read_bytes().rstrip().splitlines()


def _from_current_folder(path: Path) -> str:
    with suppress(ValueError):  # on Windows, it may be on another drive
        return Path(os.path.relpath(path)).as_posix()
    return path.as_posix()


def _holds_data(folder: Path, content: Sequence[Path]) -> bool:
    """Whether its files are data or output, which may differ between hosts."""
    names = {path.name for path in content}
    is_output = bool(OUTPUT.fullmatch(folder.name)) or "history.jsonl" in names
    return len(content) > CROWDED or (is_output and "__init__.py" not in names)


def _is_unmentioned(name: str) -> bool:
    return name in UNMENTIONED or name.startswith(OWN_PREFIX) or is_claim(name)


def _is_of_machine(folder: Path) -> bool:
    if os.path.exists(folder / "__init__.py"):
        return False
    return folder.name in OF_TOOLS or any(os.path.exists(folder / mark) for mark in ENVIRONMENT_MARKS)
