"""A library's checkpoint on one disk: its files, the run that it belongs to, and whether it is committed.

A save begins with an *unfinished* label beside the rank files. Renaming that label commits the checkpoint. If the
library lets us choose the path, it writes a hidden *draft*, whose files move to their place after the commit.
"""

import hashlib
import json
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Self

from manyhands.scripts.distribute.checkpoints.origins import Origin, SavedRun
from manyhands.scripts.distribute.checkpoints.rank_files import read_labels
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import flush, when_closed
from manyhands.utils.terminal.notices import notify

RANKS = "ranks"
"""the folder of the rank files"""
LABEL, UNFINISHED = "checkpoint.json", "unfinished.json"
RUN_FOLDER = "manyhands-run"
"""in the library's own folder, unless the user chooses one"""
OTHER_RUNS = "_other-runs"
"""gets the checkpoints that a library would have deleted or overwritten, although another run has saved them"""
UNKNOWN_RUN = "unknown"
"""has saved the checkpoints that lack rank files, such as those of DDP"""


@dataclass(frozen=True)
class LibraryCheckpoint:
    """It need not exist. Of the ranks that share a disk, only one may change it."""

    path: Path
    last_file: str | None
    """the name of a file that the library writes late into the checkpoint's folder; None if it writes a single file"""

    @property
    def ranks(self) -> Path:
        return self.path / RANKS if self.last_file else Path(f"{self.path}.{RANKS}")

    @property
    def _folder(self) -> Path:
        return self.path if self.last_file else self.path.parent

    @property
    def _main_file(self) -> Path:
        return self._folder / (self.last_file or self.path.name)

    @property
    def workspace(self) -> Path:
        """A folder on the same disk. An existing checkpoint may be a mount point."""
        return self._folder if self._folder.is_dir() else self.path.parent

    @property
    def draft(self) -> Self:
        return replace(self, path=self.workspace / f".{self.path.name}.partial" / self.path.name)

    def _siblings(self) -> list[Self]:
        """List all that may be checkpoints, or have drafts, in the same folder."""
        paths = [path for path in self.path.parent.glob("*") if not path.is_symlink()]
        names = {re.sub(r"^\.(.+)\.partial$", r"\1", path.name) for path in paths}
        return [replace(self, path=self.path.parent / name) for name in sorted(names)]

    # ---- labels

    def label(self) -> SavedRun | None:
        """Read its label, or guess one if 0.2.0 or the library alone has written it. None if it is not committed."""
        if os.path.exists(self.ranks / UNFINISHED):
            return None
        if label := _read_label(self.ranks / LABEL):
            return label
        if os.path.isdir(self.ranks) and (labels := read_labels(self.ranks)):
            return replace(labels[-1], token=labels[-1].run)
        if os.path.isfile(self._main_file):
            return SavedRun(origin=Origin(run=UNKNOWN_RUN, settings={}), step=0, saved=0, token=UNKNOWN_RUN)
        return None

    def survey(self, describe: Callable[[Path], str]) -> SavedRun | None:
        """Read its label for the other hosts. A committed draft counts as the checkpoint."""
        newest = self.draft if self.draft._is_committed else self
        has_files = os.path.isfile(self._main_file) or os.path.isfile(newest._main_file)
        label = newest.label()
        return label and replace(label, name=self.path.name, place=describe(self.path), has_files=has_files)

    def labels_of_siblings(self) -> list[SavedRun]:
        return [label for sibling in self._siblings() if (label := sibling.label())]

    def has(self, label: SavedRun) -> bool:
        """Whether it is from the same save as this label."""
        return (own := self.label()) is not None and own.token == label.token

    def is_of_another_run(self, run: str) -> bool:
        is_link_to_file = self.path.is_symlink() and not self.last_file
        return (label := self.label()) is not None and label.run != run and not is_link_to_file

    @property
    def _is_committed(self) -> bool:
        return os.path.isfile(self.ranks / LABEL)

    # ---- files

    @property
    def _is_working_folder(self) -> bool:
        return Path.cwd().is_relative_to(self.path.resolve())

    def _names(self) -> list[str]:
        """List its files, without the rank files. A script's working folder has too much else to tell."""
        if not self.last_file:
            return [self.path.name] if os.path.isfile(self._main_file) else []
        if not self.path.is_dir() or self._is_working_folder:
            return []
        return sorted(path.relative_to(self.path).as_posix() for path in _files_in(self.path))

    def file(self, name: str) -> Path:
        """Raises UserError unless the name is that of a file inside the checkpoint."""
        is_plain = all(part.strip(". ") and not re.search(r"^\w:|[\\\0]", part) for part in name.split("/"))
        if not is_plain or not (self.last_file or name == self.path.name):
            raise UserError(f"{name!r} is not a plain name inside the checkpoint {self.path.name}: rename that file")
        return self._folder / name

    def contents(self) -> dict[str, str | None]:
        """List its files, with a checksum for each that the label does not vouch for, such as a script's own."""
        committed = (self.ranks / LABEL).stat().st_mtime_ns if self._is_committed else None

        def may_differ(path: Path) -> bool:
            return path == self._main_file if committed is None else path.stat().st_mtime_ns > committed

        paths = {name: self._folder / name for name in self._names()}
        return {name: _checksum(path) if may_differ(path) else None for name, path in paths.items()}

    def differs(self, name: str, checksum: str | None) -> bool:
        """Whether its file is not the one in another host's `contents`."""
        return checksum is not None and checksum != _checksum(self._folder / name)

    # ---- the steps of a save, in their order

    def prepare(self, label: SavedRun, *, in_place: bool) -> None:
        """Clear what killed saves of this run have left in the folder, and `begin` this checkpoint or its draft."""
        self.take_draft()
        self.delete_draft()
        for sibling in self._siblings():
            if sibling.draft._is_unfinished_in(label.run):
                sibling.delete_draft()
            if sibling._is_unfinished_in(label.run) and (in_place or sibling != self):
                sibling.delete()
        if in_place:
            self.make_way(label.run)
        (self if in_place else self.draft).begin(label)

    def begin(self, label: SavedRun) -> None:
        """Mark it as unfinished, and delete its rank files."""
        self.ranks.mkdir(parents=True, exist_ok=True)
        saved = {"origin": asdict(label.origin), "place": "", "step": label.step, "saved": label.saved}
        (self.ranks / UNFINISHED).write_text(json.dumps({"token": label.token, "saved": saved}), encoding="utf-8")
        flush(self.ranks / UNFINISHED)
        for path in self.ranks.iterdir():
            if path.name != UNFINISHED:
                path.unlink()

    def flush(self) -> None:
        """Let the files survive a power cut. Each rank calls this when it has written, while others may still write."""
        for path in (self._folder / name for name in self._names()):
            if not path.name.startswith(".tmp"):  # safetensors is about to rename it, which Windows would then refuse
                with suppress(PermissionError, FileNotFoundError):  # a script may have added a read-only file
                    flush(path)

    def commit(self) -> None:
        (self.ranks / UNFINISHED).touch()  # for `contents`
        _move(self.ranks / UNFINISHED, self.ranks / LABEL)

    def take_draft(self) -> None:
        """Move a committed draft here, if any. If the process is killed meanwhile, the next call moves the rest."""
        draft = self.draft
        if not (draft._is_committed and (label := draft.label())):
            return
        if self.is_of_another_run(label.run):
            self.set_aside(draft._names())
        if self.last_file and not self.path.exists():
            _move(draft.path, self.path)
        else:
            keeps_rank_files = self.has(label)
            for name in draft._names():
                _move(draft._folder / name, self._folder / name)
            if not keeps_rank_files:
                shutil.rmtree(self.ranks, ignore_errors=True)
                _move(draft.ranks, self.ranks)
        shutil.rmtree(draft.path.parent, ignore_errors=True)

    # ---- when a training resumes

    def was_interrupted(self, label: SavedRun) -> bool:
        """Whether the save with this label was killed after it had written everything here."""
        return self._awaits_commit(label) or self.draft._awaits_commit(label) or self.draft._is_committed

    def finish_interrupted(self, label: SavedRun) -> None:
        """Take the last steps of a save that another host has committed."""
        for place in (self, self.draft):
            if place._awaits_commit(label):
                place.commit()
        self.take_draft()

    def _awaits_commit(self, label: SavedRun) -> bool:
        """A copy that was cut short has no rank files, and a checkpoint that was half deleted has no main file."""
        unfinished = _read_label(self.ranks / UNFINISHED)
        if not unfinished or unfinished.token != label.token:
            return False
        return any(self.ranks.glob("*.pt")) and os.path.isfile(self._main_file)

    def _is_unfinished_in(self, run: str) -> bool:
        return (label := _read_label(self.ranks / UNFINISHED)) is not None and label.run == run

    def take_copies(self, label: SavedRun) -> None:
        """Commit a draft with files from other hosts. Files that they would replace are kept, unless they are older."""
        present, names = self.label(), self.draft._names()
        if present and (present.run != label.run or present.run == UNKNOWN_RUN):
            self.set_aside(names if self.has(label) else self._names())
        elif self.has(label):
            self._back_up(name for name in names if self.file(name).exists())
        self.draft.commit()
        self.take_draft()

    # ---- removing

    def delete_draft(self) -> None:
        shutil.rmtree(self.draft.path.parent, ignore_errors=True)

    def delete(self) -> None:
        if self.path.is_symlink():  # what it leads to may be an archive
            self.path.unlink()
            return
        if self._is_committed:  # half of it must not pass for a checkpoint
            _move(self.ranks / LABEL, self.ranks / UNFINISHED)
        self._main_file.unlink(missing_ok=True)
        shutil.rmtree(self.path if self.last_file else self.ranks, ignore_errors=True)

    def make_way(self, run: str) -> None:
        """Move it away, unless this run has saved it."""
        if self.is_of_another_run(run):
            self.set_aside()

    def set_aside(self, names: list[str] | None = None) -> None:
        """Move it out of the way. ``names``: only these files, from a folder that may have other things too."""
        is_in_use = self._is_working_folder or (self.path / RUN_FOLDER).exists()
        is_elsewhere = os.path.ismount(self.path) or self.path.is_symlink()
        can_move = not (is_in_use or is_elsewhere) and os.access(self.path.parent, os.W_OK)
        folder = self.path.parent if can_move else self._folder
        aside = replace(self, path=folder / OTHER_RUNS / secrets.token_hex(4) / self.path.name)
        if names is None and can_move:
            moves = {self.path: aside.path}
        else:
            moves = {self._folder / name: aside._folder / name for name in (self._names() if names is None else names)}
        moves[self.ranks] = aside.ranks
        if not any(source.exists() for source in moves):
            return
        for source, target in moves.items():
            if source.exists():
                _move(source, target)
        notify(f"{self.path} is from another run, so it moves to {aside.path}: delete it if you no longer need it")

    def _back_up(self, names: Iterable[str]) -> None:
        aside = self._folder / OTHER_RUNS / secrets.token_hex(4)
        for name in names:
            _move(self.file(name), aside / name)
            notify(
                f"{self.file(name)} differs between the hosts, so this host's version moves to {aside}: put the rank "
                "into the names of files that each host writes for itself"
            )


def _files_in(folder: Path) -> Iterator[Path]:
    for path in folder.iterdir():
        if path.is_file():
            yield path
        elif path.is_dir() and not path.is_symlink():
            is_ours = path.name in (RANKS, OTHER_RUNS, RUN_FOLDER) or path.suffix in (".partial", ".probe")
            if not is_ours and not os.path.isdir(path / RANKS) and os.access(path, os.R_OK):
                yield from _files_in(path)


def _read_label(path: Path) -> SavedRun | None:
    try:
        stored = json.loads(path.read_bytes())
        fields = {name: stored["saved"][name] for name in ("origin", "step", "saved")}
        return SavedRun.from_dict(fields | {"token": stored["token"]})
    except OSError, ValueError, KeyError, TypeError:
        return None


def _checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    when_closed(os.replace, source, target)
