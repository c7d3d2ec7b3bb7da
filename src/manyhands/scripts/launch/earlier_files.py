"""The folder that keeps files which a job would otherwise destroy. This imports no torch."""

import secrets
import shutil
import time
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from manyhands.scripts.job.project import OWN_PREFIX

EARLIER = f"{OWN_PREFIX}earlier"
"""in a mirror, or in the script's working folder. It has a subfolder for each occasion, and no job empties it."""
BLOCK = 1 << 20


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

    def drop_copies(self, *, puts_back: bool) -> None:
        """Delete the copies of the files that are still whole. The others stay, unless this ``puts_back`` them.

        A file that has taken the place of one of these is then kept instead.
        """
        for name in self.names:
            file, place = self._root / name, self._place_of(name)
            if not place.exists():
                continue
            if _is_whole_in(place, file):
                place.unlink()
            elif puts_back:
                with suppress(FileNotFoundError):
                    shutil.move(file, f"{place}.of-restart")
                file.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(place, file)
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


def _is_whole_in(copy: Path, file: Path) -> bool:
    """Whether a file is unchanged, or has only grown at its end, as a log does."""
    if not file.is_file():
        return False
    if file.stat().st_mtime_ns == copy.stat().st_mtime_ns and file.stat().st_size == copy.stat().st_size:
        return True
    with copy.open("rb") as old, file.open("rb") as new:
        while block := old.read(BLOCK):
            if new.read(len(block)) != block:
                return False
    return True
