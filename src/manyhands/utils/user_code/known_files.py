"""Remembers which Python files you have run, and which text you have given to which report.

A folder of results can name any file, and a stranger may have written it. So these notes are in the user's cache.
"""

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path

from platformdirs import user_cache_path


def note_run(file: Path) -> None:
    """Remember that this user runs the file as it is now."""
    with suppress(OSError):  # without a cache, only a terminal can run it again
        _write(_note_of_run(file))


def has_run(file: Path) -> bool:
    """Return whether this user has run the file, at this place and with this content."""
    try:
        return file.is_file() and _note_of_run(file).exists()
    except OSError:
        return False


def note_text(text: Path, report: Path) -> None:
    """Remember that this user has chosen the text for the report. Both paths are absolute."""
    with suppress(OSError):  # without a cache, the text must be named each time
        _write(_note(str(text), str(report)))


def has_chosen(text: Path, report: Path) -> bool:
    """Return whether this user has chosen the text for the report, whatever its content is now."""
    return os.path.exists(_note(str(text), str(report)))


def _note_of_run(file: Path) -> Path:
    with file.open("rb") as opened:
        return _note(str(file.resolve()), hashlib.file_digest(opened, "sha256").hexdigest())


def _note(*facts: str) -> Path:
    return user_cache_path("manyhands") / "known-files" / hashlib.sha256(json.dumps(facts).encode()).hexdigest()


def _write(note: Path) -> None:
    note.parent.mkdir(parents=True, exist_ok=True)
    note.touch()
