"""Finds each student's files in a folder, and the strategy in them."""

import re
import shutil
import sys
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from manyhands.strategies.base import Strategy
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_files import run_file

TABLE = "grades.csv"
_PLATFORMS = (
    re.compile(r"(?P<student>.+?)_(?P<id>\d+)_assignsubmission_[a-z]+_?(?P<file>.*)"),  # Moodle
    re.compile(r"(?P<student>.+?)(_LATE|_late)?_(?P<id>\d{3,})_\d{4,}_(?P<file>.+)"),  # Canvas
)
_VERSION = re.compile(r"-\d+(?=\.py$)")
"""what Canvas adds to the name of a file that was handed in again"""
_clutter = shutil.ignore_patterns(".*", "__MACOSX", "__pycache__", "Thumbs.db", "desktop.ini", "venv", "site-packages")


@dataclass(frozen=True)
class Submission:
    """What one student has handed in."""

    student: str
    id: str
    """the number that Moodle or Canvas has put into the names, if any"""
    parts: dict[Path, str] = field(default_factory=dict, compare=False)
    """its files and folders, each with the name that the student gave it"""

    def copy_to(self, folder: Path) -> None:
        """Put its files into a new folder, and unpack its zip files there. The originals stay as they are."""
        folder.mkdir(parents=True)
        for part, name in self.parts.items():
            if part.is_dir():
                shutil.copytree(
                    part, folder, symlinks=True, ignore=_clutter, copy_function=shutil.copyfile, dirs_exist_ok=True
                )
            else:
                shutil.copyfile(part, folder / name)
        for archive in list(folder.glob("*.zip")):
            shutil.unpack_archive(archive, folder / archive.stem)


def submissions_in(folder: Path, *, without: Collection[Path] = ()) -> list[Submission]:
    """Return a submission for each student, sorted by name. Raises UserError if there is none."""
    try:
        names = sorted(entry.name for entry in folder.iterdir())
    except OSError as error:
        raise UserError(f"cannot read {folder} ({error.strerror}): give the unpacked folder of submissions") from None
    skipped = _clutter(folder, names) | {path.name for path in without if path.resolve().parent == folder.resolve()}
    submissions: dict[tuple[str, str], Submission] = {}
    for entry in (folder / name for name in names if name not in skipped):
        if (entry / TABLE).is_file():  # earlier grades
            continue
        student, number, file = entry.name if entry.is_dir() else entry.stem, "", entry.name
        if named := next(filter(None, (platform.fullmatch(entry.name) for platform in _PLATFORMS)), None):
            student, number, file = named["student"], named["id"], _VERSION.sub("", named["file"]) or entry.name
        key = unicodedata.normalize("NFC", student), number
        submissions.setdefault(key, Submission(*key)).parts[entry] = file
    if not submissions:
        raise UserError(f"{folder} has no submissions: it needs a file or a folder for each student")
    return sorted(submissions.values(), key=lambda submission: (submission.student.casefold(), submission.id))


def main_file(folder: Path, wanted: str) -> tuple[Path, list[Path]]:
    """Return the Python file that most likely has the solution, and the others that define its class ``wanted``."""
    files = [
        file for file in folder.rglob("*.py") if file.is_file() and not _clutter("", [*file.relative_to(folder).parts])
    ]
    texts = {file: file.read_text(encoding="utf-8-sig", errors="replace") for file in files}
    if not texts:
        raise UserError("it has no Python file")

    def having(pattern: str) -> list[Path]:
        return [file for file, text in texts.items() if re.search(pattern, text, re.MULTILINE)]

    named, with_classes = having(rf"^class {re.escape(wanted)}\b"), having(r"^class \w+\(")
    with_coroutines, unfinished = having(r"async def"), having(r"^\s+\.\.\.")

    def rank(file: Path) -> tuple[object, ...]:
        is_helper = any(other in with_classes for other in having(rf"^(import|from) {re.escape(file.stem)}\b"))
        is_strategy = file in named or (file in with_classes and file in with_coroutines)
        return not is_strategy, file in unfinished, file not in named, is_helper, len(file.parts), file.name

    best = min(files, key=rank)
    return best, sorted(set(named) - {best})


def strategy_in(file: Path, wanted: str) -> tuple[type[Strategy], list[str]]:
    """Run a file. Return its class ``wanted`` or else its last strategy, and the names of its other strategies."""
    if not (file.stem.isidentifier() and file.stem.isascii()) or file.stem in sys.modules or find_spec(file.stem):
        file = file.replace(file.with_name("handed_in.py"))  # other processes must be able to import it
    module = run_file(file, "hand in a Python file")
    kinds = {name: kind for name, kind in vars(module).items() if isinstance(kind, type) and issubclass(kind, Strategy)}
    own = [kind for kind in dict.fromkeys(kinds.values()) if kind.__module__ == module.__name__]
    finished = [kind for kind in own if not any(kind in other.__mro__[1:] for other in own)]
    if not (chosen := kinds.get(wanted) or (finished and finished[-1])):
        raise UserError(f"{file} has no class that inherits from Strategy")
    return chosen, [kind.__name__ for kind in finished if kind is not chosen]
