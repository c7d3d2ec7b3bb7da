"""Finds the files of a data set in a folder, and tells from their names which part they belong to.

The library ``datasets`` can do that too, but it takes any folder called train for a part, even a class in the test.
"""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from manyhands.config.text_files import read_bytes
from manyhands.errors import UserError

Columns = dict[str, list[Any]]
"""the samples of a part: the values by the name of their column"""

PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
"""the parts, by the words for them"""
_FILLERS = ("set", "data", "dataset", "images", "imgs", "split")
_OF_SYSTEMS = ("@eaDir", "$RECYCLE.BIN", "System Volume Information")
"""folders with thumbnails and deleted files"""


def files_in(folder: Path) -> list[Path]:
    """The paths of all files from a folder, at any depth and in ascending order, without hidden ones."""
    return sorted((Path(*names) for names in _walk(str(folder), frozenset())), key=Path.as_posix)


def _walk(folder: str, above: frozenset[str]) -> Iterator[tuple[str, ...]]:
    if (real := os.path.realpath(folder)) in above:  # a link that leads in a circle
        return
    try:
        entries = [entry for entry in os.scandir(folder) if not entry.name.startswith(".")]
    except OSError as error:
        raise UserError(f"cannot read the folder {folder}: {error.strerror}") from None
    for entry in entries:
        if not os.path.isdir(entry):
            yield (entry.name,)
        elif not entry.name.startswith("__") and entry.name not in _OF_SYSTEMS:
            yield from ((entry.name, *names) for names in _walk(entry.path, above | {real}))


def stamp(dataset: str) -> int:
    """A number that changes if a file of a data set on this machine changes."""
    path, found = Path(os.path.expanduser(dataset)), []
    for file in [path / file for file in files_in(path)] if os.path.isdir(path) else [path]:
        with suppress(OSError, ValueError):
            found.append((os.path.abspath(file), (status := file.stat()).st_size, status.st_mtime_ns))
    return hash(tuple(found))


def is_for_the_library(folder: Path, files: Sequence[Path]) -> bool:
    """Whether a folder is a copy of a data set of the hub, with its formats or its own list of parts."""
    if any(file.suffix in (".parquet", ".arrow") for file in files):
        return True
    card = folder / "README.md"
    return card.is_file() and bool(re.match(rb"---\s(.*\n)*?configs:", read_bytes(card, most=10**6)))


def part_named(name: str, only: bool = False) -> str | None:
    """The part that a name such as Training or seg_test stands for, if any.

    With ``only``, the name may have no other words than those like "set", so test tube is no part.
    """
    words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
    words = [re.sub(f"({'|'.join(_FILLERS)})$", "", word) for word in words]
    parts = {PARTS.get(word) for word in words if word and (only or word in PARTS)}
    return parts.pop() if len(parts) == 1 else None


def in_order(parts: dict[str, Any]) -> dict[str, Any]:
    """Training, validation and test, and then any other parts."""
    return {part: parts[part] for part in (*PARTS.values(), *sorted(parts)) if part in parts}
