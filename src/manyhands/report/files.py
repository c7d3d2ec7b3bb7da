"""Writes the files of a report."""

import errno
import os
from pathlib import Path

from manyhands.utils.errors import UserError
from manyhands.utils.files.csv_text import csv_bytes
from manyhands.utils.files.files import replacing


def write_texts(files: dict[str, str], folder: Path) -> list[Path]:
    """Write texts by name into a folder. Raises UserError if it cannot be written."""
    contents = {name: csv_bytes(text) if name.endswith(".csv") else text for name, text in files.items()}
    return [write_file(folder / name, content) for name, content in contents.items()]


def check_writable(file: Path) -> None:
    """Raise UserError if `write_file` would fail; for commands that work for minutes before they write."""
    nearest = next(place for place in (file, *file.absolute().parents) if place.exists())
    is_of_the_right_kind = not file.is_dir() if nearest == file else nearest.is_dir()
    if not is_of_the_right_kind or not os.access(nearest, os.W_OK):
        raise UserError(f"cannot write {file}: choose a file in a folder in which you can write")


def write_file(file: Path, content: str | bytes) -> Path:
    """Write the whole file or nothing, and its folder if necessary. Raises UserError if that is impossible.

    Links, pipes and devices, such as /dev/stdout, stay what they are.
    """
    data = content.encode(errors="replace") if isinstance(content, str) else content
    try:
        if file.exists() and not file.is_file():
            file.write_bytes(data)
            return file
        target = Path(os.path.realpath(file))
        target.parent.mkdir(parents=True, exist_ok=True)
        with replacing(target) as scratch:
            scratch.write_bytes(data)
    except OSError as error:
        advice = "free some space" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "choose another folder"
        raise UserError(f"cannot write {file} ({error.strerror}): {advice}") from None
    return file
