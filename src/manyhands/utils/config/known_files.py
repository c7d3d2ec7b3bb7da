"""Remembers which of your Python files you have run, so that the live page runs no other file that a folder names.

The notes are in the user's cache. A folder of results cannot prove this, because a stranger may have written it.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from platformdirs import user_cache_path


def note_run(file: Path) -> None:
    """Remember that this user runs the file as it is now."""
    with suppress(OSError):  # without a cache, only a terminal can run it again
        note = _note_of(file)
        note.parent.mkdir(parents=True, exist_ok=True)
        note.touch()


def has_run(file: Path) -> bool:
    """Return whether this user has run the file, at this place and with this content."""
    try:
        return file.is_file() and _note_of(file).exists()
    except OSError:
        return False


def _note_of(file: Path) -> Path:
    with file.open("rb") as opened:
        digest = hashlib.file_digest(opened, lambda: hashlib.sha256(os.fsencode(file.resolve()) + b"\0"))
    return user_cache_path("manyhands") / "known-files" / digest.hexdigest()
