"""Find a dataset that the user already has from torchvision, Keras, Kaggle or a browser. This module only reads."""

import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from manyhands.plugins.zoo.datasets.catalogue import Card, File
from manyhands.plugins.zoo.datasets.checksums import fingerprint
from manyhands.plugins.zoo.datasets.formats import Bytes
from manyhands.plugins.zoo.datasets.unpacking import arrays_in

# A folder such as ./data can hold millions of other files.
_MOST_FOLDERS = 300
_MOST_ENTRIES = 2_000
"""of one subfolder"""
_MOST_DIRECT_ENTRIES = 50_000
"""of the searched folder itself, which may be the one with all downloads of a browser"""
_MOST_FILES = 200
_MOST_BYTES = 1_000_000_000
"""of all files that are opened in one place"""

_USUAL_NAME = re.compile(r"ubyte|(data|test)_batch|^(train|test)(\.bin)?$|\.(npz|zip|tar|tgz|gz)$")
_OTHER_DATA = (".csv", ".7z", ".bz2", ".xz", ".rar", ".parquet")
_PICTURES = (".jpg", ".jpeg", ".png")


class Copy(NamedTuple):
    """The content of a published file, and the file or archive that has it."""

    path: Path
    array: Bytes


@dataclass
class FoundCopies:
    """What a search for a dataset has found."""

    card: Card
    copies: dict[File, Copy] = field(default_factory=dict)
    rejected: list[Path] = field(default_factory=list)
    """files that look like the dataset's by their names, but have another content"""

    @property
    def is_complete(self) -> bool:
        return len(self.copies) == len(self.card.files)

    @property
    def paths(self) -> set[Path]:
        """The files and archives that the copies are in."""
        return {copy.path for copy in self.copies.values()}

    @property
    def is_in_large_archive(self) -> bool:
        """Whether it takes seconds to unpack the copies."""
        return self.card.archive is not None and len(self.paths) == 1

    @property
    def origin(self) -> str:
        """The archive, or the folders, that the copies are in."""
        paths = self.paths
        if len(paths) > 1:
            paths = {path.parent for path in paths}
        return ", ".join(sorted(map(str, paths)))

    def examine(self, path: Path) -> bool:
        """Take the parts of the dataset that a file has, and say whether it has any."""
        by_content = {content: file for file in self.card.files for content in file.contents}
        has_parts = False
        for array in arrays_in(path, self.card):
            if file := by_content.get(fingerprint(array)):
                has_parts = True
                self.copies.setdefault(file, Copy(path, array.reshape(self.card.shape_of(file))))
            if self.is_complete:
                break
        return has_parts


def usual_places(folder: Path) -> list[Path]:
    """The data folder, then the folder of PyTorch's tutorials, then Keras' cache."""
    keras = os.path.expanduser(os.environ.get("KERAS_HOME") or "~/.keras")  # also works without a home
    return [folder, Path("data"), Path(keras, "datasets")]


def search(card: Card, places: Iterable[Path]) -> FoundCopies:
    """Look for the content of the card's files in these folders or archives, until all of it is found."""
    result = FoundCopies(card)
    if not all(file.contents for file in card.files):
        return result
    for place in dict.fromkeys(places):
        for path in _candidates(card, place):
            if not result.examine(path) and _seems_to_belong(card, path, place):
                result.rejected.append(path)
            if result.is_complete:
                return result
    return result


def _is_named_after(card: Card, path: Path) -> bool:
    plain_path = re.sub("[-_ ]", "", str(path).lower())
    return bool(re.search(rf"(?<!fashion){card.name.replace('-', '')}(?!0)", plain_path))


def _seems_to_belong(card: Card, path: Path, place: Path) -> bool:
    if not _USUAL_NAME.search(path.name) and path.suffix not in _OTHER_DATA:
        return False
    relative = path.relative_to(place)
    if re.search("mnist|cifar", str(relative), re.IGNORECASE):
        return _is_named_after(card, relative)
    usual_word = "ubyte" if card.format == "idx" else "_batch"
    return usual_word in path.name or _is_named_after(card, relative)


def _candidates(card: Card, place: Path) -> Iterator[Path]:
    """The files that are worth opening. Their names only decide the order."""

    def rank(path: Path) -> tuple[bool, bool, bool, Path]:
        is_packed = path.suffix in (".gz", ".tgz", ".zip")
        return not _seems_to_belong(card, path, place), not _USUAL_NAME.search(path.name), is_packed, path

    bytes_left = _MOST_BYTES
    for path in sorted(_files(card, place), key=rank)[:_MOST_FILES]:
        with suppress(OSError):
            size = path.stat().st_size
            if size <= bytes_left:
                bytes_left -= size
                yield path


def _files(card: Card, place: Path) -> Iterator[Path]:
    """The files in and below a folder, the nearest first; or the file that `place` is."""
    with suppress(OSError):
        if place.is_file():
            yield place
    folders, visited = deque([place]), set[str]()
    while folders and len(visited) < _MOST_FOLDERS:
        folder = folders.popleft()
        if (target := os.path.realpath(folder)) in visited:
            continue
        visited.add(target)
        for path in _entries(folder, _MOST_DIRECT_ENTRIES if folder == place else _MOST_ENTRIES):
            with suppress(OSError):
                if path.is_file():
                    yield path
                elif _is_named_after(card, path.relative_to(place)):
                    folders.appendleft(path)
                else:
                    folders.append(path)


def _entries(folder: Path, most: int) -> list[Path]:
    """What a folder holds, except hidden files and pictures; nothing if it cannot be read."""
    try:
        with os.scandir(folder) as entries:
            names = sorted(entry.name for entry in islice(entries, most))
    except OSError:
        return []
    return [folder / name for name in names if not name.startswith(".") and not name.lower().endswith(_PICTURES)]
