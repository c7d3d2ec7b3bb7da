"""The folder that keeps files which a job would otherwise destroy. This imports no torch."""

import secrets
import shutil
import time
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from manyhands.clusters.launch.project import OWN_PREFIX, Entry

EARLIER = f"{OWN_PREFIX}earlier"
"""in a mirror, or in the script's working folder. It has a subfolder for each occasion, and no job empties it."""


class EarlierFiles:
    """The files of one occasion. They are named by their paths from the ``root``. All methods raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.folder = root / EARLIER / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
        self.names: list[str] = []

    def move(self, name: str) -> None:
        (self._root / name).rename(self._make_place(name))

    def copy(self, name: str) -> None:
        shutil.copy2(self._root / name, self._make_place(name))

    def put_back(self, name: str) -> None:
        """If another file has taken its place, that one is kept instead."""
        file, copy = self._root / name, self._place_of(name)
        if (present := Entry.of(file)) and not present.matches(Entry.of(copy)):
            shutil.move(file, f"{copy}.of-restart")
        file.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(copy, file)

    def drop_needless_copies(self) -> None:
        """Delete the copies of the files that are still in their places, unchanged."""
        for name in self.names:
            place = self._place_of(name)
            copy = Entry.of(place)
            if copy and copy.matches(Entry.of(self._root / name)):
                place.unlink()
            for folder in takewhile(lambda parent: parent != self._root, place.parents):
                with suppress(OSError):  # other files are left
                    folder.rmdir()

    def _make_place(self, name: str) -> Path:
        self.names.append(name)
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        self._place_of(name).parent.mkdir(parents=True, exist_ok=True)
        return self._place_of(name)

    def _place_of(self, name: str) -> Path:
        return self.folder / Path(name).relative_to(Path(name).anchor)
