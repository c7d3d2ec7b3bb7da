"""Finds the files of a data set in a folder, and tells from their names which part they belong to.

The library ``datasets`` can do that too, but it takes any folder called train for a part, even a class in the test.
"""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.parts import PARTS
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import read_bytes
from manyhands.utils.terminal.terminal import tell, warn

Columns = dict[str, list[Any]]
"""the samples of a part: the values by the name of their column"""

SHOWN = 20
"""classes that are listed with their numbers of samples"""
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


def in_order(parts: dict[str, Any]) -> dict[str, Any]:
    """Training, validation and test, and then any other parts."""
    return {part: parts[part] for part in (*PARTS.values(), *sorted(parts)) if part in parts}


def tell_classes(dataset: str, classes: Sequence[str], train: NDArray[np.int64], test: NDArray[np.int64]) -> None:
    """For a data set in a folder, print how many samples each class has, and warn of those with none for training."""
    if not os.path.isdir(os.path.expanduser(dataset)):
        return
    trained, tested = (np.bincount(labels, minlength=len(classes)) for labels in (train, test))
    names = [name if name.isprintable() else repr(name) for name in classes[:SHOWN]]
    counts = [f"{name:.40} ({trained[place]:,} + {tested[place]:,})" for place, name in enumerate(names)]
    if len(rest := trained[SHOWN:]):
        counts.append(f"and {len(rest):,} more with {rest.min():,} to {rest.max():,} for training")
    tell(f"{dataset}: {len(classes):,} classes (samples for training + test): {', '.join(counts)}")
    unseen = [classes[place] for place in np.flatnonzero((trained == 0) & (tested > 0)).tolist()]
    warn(f"{dataset}: the class {name!r:.40} is only in the test, so no model can learn it" for name in unseen[:3])
