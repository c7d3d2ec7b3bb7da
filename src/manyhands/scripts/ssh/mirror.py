"""``--copy``: the `Original` on the user's machine, and its `Mirror` on each other one.

A mirror gets what differs, and loses what the user has deleted or excluded. It destroys only files that it has
received, and that are unchanged. Any other file stays, or moves to its `EarlierFiles` if it is in the way.
"""

import json
import os
import shutil
import socket
import stat
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from hashlib import sha256
from math import inf
from pathlib import Path, PurePosixPath
from tempfile import NamedTemporaryFile
from typing import Any, NamedTuple

from manyhands.scripts.job.project import JOBS, OWN_PREFIX, Entry, Listing, Project, ProjectSurvey, holds_home
from manyhands.scripts.launch.earlier_files import EarlierFiles
from manyhands.scripts.ssh.transfer import FileReceiver, path_within
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import write_private

SECRETS = (".env*", "*.invite", "server-keys")
"""patterns for the names of variables' files, of the invitations of sites, and of their server's keys"""
SHARD = ".distcp"
"""the ending of the file that ``torch.distributed.checkpoint`` writes at each rank. Any rank may need it to load."""


def name_for(folder: Path) -> str:
    """Return a name that stands for this folder of this machine."""
    digest = sha256(os.fsencode(f"{socket.gethostname()}:{folder}")).hexdigest()
    return f"{folder.name[:50]}-{digest[:8]}"


class ProjectOffer(NamedTuple):
    """The state of the original. Its times are those of the user's machine, in nanoseconds."""

    entries: Listing
    time: int
    deletions: dict[str, int]
    """when each path was found to be deleted"""
    checkpoints: list[str]
    """files that the first host has saved, which replace those of the other hosts"""
    fetched: Listing
    """what has come home from a mirror, as it was there"""
    withheld: list[str]
    """the files and folders that are excluded, or secret"""

    @classmethod
    def read(cls, fields: Sequence[Any]) -> "ProjectOffer":
        entries, moment, deletions, checkpoints, fetched, withheld = fields
        return cls(read_listing(entries), moment, deletions, checkpoints, read_listing(fetched), withheld)


def read_listing(fields: dict[str, Any]) -> Listing:
    """Read entries from their JSON. Raises one of `DAMAGED` if a mode is no number."""
    return {name: Entry(int(mode), *rest) for name, (mode, *rest) in fields.items()}


DAMAGED = (OSError, ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)
"""the errors of a record that is missing or damaged. Without one, a mirror deletes less, and keeps less of its own."""


class _History(NamedTuple):
    """What the original remembers between two offers."""

    names: list[str]
    deletions: dict[str, int]
    fetched: Listing
    saved: list[str]
    """by the script, in any job"""


def _read_history(file: Path) -> _History:
    with suppress(*DAMAGED):
        record = json.loads(file.read_bytes())
        deletions = {name: int(moment) for name, moment in record["deletions"].items()}
        names, saved = (list(map(str, record.get(field, []))) for field in ("names", "saved"))
        return _History(names, deletions, read_listing(record["fetched"]), saved)
    return _History([], {}, {}, [])


def _read_received(file: Path) -> tuple[Listing, float]:
    """Return the entries and the time of a mirror's last update. If that is not known, no deletion is later."""
    with suppress(*DAMAGED):
        record = json.loads(file.read_bytes())
        return read_listing(record["entries"]), int(record["time"])
    return {}, inf


class Original:
    """The user's project. A mirror keeps the way from the current folder to the script, for relative paths.

    ``script``: a path; empty for a module. Raises UserError if that is not in a folder of its own.
    """

    def __init__(self, script: str, excluded: Sequence[str]) -> None:
        self.project = project = Project.of_script(script, excluded)
        if holds_home(project.folders[0]):
            raise UserError(f"--copy would copy all of {project.folders[0]}: move the script into a folder of its own")
        self.root, self.name = project.root, name_for(project.folders[0])
        if self.root not in project.folders:
            self.name = name_for(Path.cwd() / project.folders[0].relative_to(self.root))
        self.working_folder = project.name_of(Path.cwd())
        self.script = os.path.relpath(Path(script).parent.resolve() / Path(script).name)
        """relative to the working folder"""
        self._record = Path.home() / JOBS / f"{OWN_PREFIX}{self.name}.json"
        self._is_all_private = all(
            map(_is_private, [Path(script), Path(script).parent] if script else Path().iterdir())
        )
        """as after ``umask 077``. The rights of a file then say nothing."""

    def python_path(self, own_path: str) -> str:
        """Return the PYTHONPATH for the working folder of a mirror. Its entries lead to the copied files."""
        entries, copied = [], self.project.survey().entries
        for entry in own_path.split(os.pathsep):
            path = Path(os.path.realpath(entry))
            is_copied = path in self.project.folders or (self.root in path.parents and self._name(path) in copied)
            entries.append(os.path.relpath(path) if is_copied else entry)
        return os.pathsep.join(entries)

    def _name(self, path: Path | str) -> str:
        return os.path.relpath(path, self.root)

    def offer(
        self, checkpoints: Collection[str], *, notes_deletions: bool = True
    ) -> tuple[ProjectOffer, ProjectSurvey]:
        """List the files, and remember their names. ``checkpoints``: paths from the working folder."""
        survey, now = self.project.survey(), time.time_ns()
        names, deletions, fetched, saved = _read_history(self._record)
        checkpoints = list(map(self._name, checkpoints))
        saved = list(survey.entries.keys() & {*saved, *checkpoints})
        self._take_out_secrets(survey, results={*saved, *(name for name, entry in fetched.items() if entry.is_file)})
        gone = {name for name in {*names, *fetched} - survey.entries.keys() if not os.path.lexists(self.root / name)}
        if notes_deletions:
            deletions |= {name: now for name in gone if str(PurePosixPath(name).parent) not in gone}
        fetched = {name: entry for name, entry in fetched.items() if name not in gone}
        self._remember(_History(list(survey.entries), deletions, fetched, saved))
        return ProjectOffer(
            survey.entries, now, deletions, checkpoints, fetched, survey.left_out + survey.secrets
        ), survey

    def _take_out_secrets(self, survey: ProjectSurvey, results: set[str]) -> None:
        """``results``: of the script. Some libraries give these to their owner alone, but all ranks need them."""
        needed = {*results, self._name(self.script), self.working_folder}
        needed |= {str(folder) for name in needed for folder in PurePosixPath(name).parents}
        for name in list(survey.entries):
            path = PurePosixPath(name)
            if path.parent.name and str(path.parent) not in survey.entries:
                del survey.entries[name]
                continue
            may_be_private = self._is_all_private or name in needed or not results.isdisjoint(map(str, path.parents))
            has_secret_name = any(fnmatchcase(path.name, pattern) for pattern in SECRETS)
            if has_secret_name or (not may_be_private and _is_private(self.root / name)):
                del survey.entries[name]
                survey.secrets.append(name)

    def note_fetched(self, entries: Listing) -> None:
        history = _read_history(self._record)
        self._remember(history._replace(fetched=history.fetched | entries))

    def _remember(self, history: _History) -> None:
        with suppress(OSError):
            write_private(self._record, json.dumps(history._asdict()).encode())


def _is_private(path: Path) -> bool:
    """Whether only its owner may read a file or a folder."""
    return os.path.exists(path) and not path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH)


class Mirror:
    """One machine's copy of a project, which is made if it is missing. All methods raise OSError."""

    def __init__(self, name: str) -> None:
        folder = Path.home() / JOBS / name
        folder.mkdir(0o700, parents=True, exist_ok=True)
        self.root = folder.resolve()
        self._books = self.root / f"{OWN_PREFIX}mirror"
        self._books.mkdir(exist_ok=True)
        self._record, self._saved = self._books / "received.json", self._books / "saved"
        self._tick = _tick_of(self._books)
        self.earlier = EarlierFiles(self.root)

    def claim(self, token: str, *, is_shared: bool = False) -> FileReceiver | None:
        """Begin an update. Returns None if another machine that shares this disk has begun the one with this token.

        ``is_shared``: whether another job uses this mirror, whose update may still be going on.
        """
        scratch = self._books / f"update-{token}"
        try:
            scratch.mkdir()
        except FileExistsError:
            return None
        if not is_shared:
            for leftover in set(self._books.glob("update-*")) - {scratch}:
                shutil.rmtree(leftover, ignore_errors=True)
        return FileReceiver(self.root, scratch)

    def wanted(self, offer: ProjectOffer) -> list[str]:
        """Return the names that must be sent. Raises UserError if the disk has no room for them."""
        received = self._follow_deletions(offer)
        self._withdraw(offer.withheld, received)
        own = self._saved_here() - set(offer.checkpoints)
        wanted: dict[str, Entry | None] = {}
        for name, entry in offer.entries.items():
            present = Entry.of(self.root / name)
            is_own_progress = present and name in own and entry.matches(received.get(name))
            if not entry.matches(present, self._tick) and not is_own_progress:
                if present and not (entry.is_file and present.is_file and self._is_as_received(name, received)):
                    self._discard(name, received)
                wanted[name] = Entry.of(self.root / name)
            elif present and entry.is_file and present.mode != entry.mode:
                with suppress(OSError):  # some file systems have no rights
                    (self.root / name).chmod(entry.mode & 0o777)
        self._check_room([(offer.entries[name].size, old.size if old else 0) for name, old in wanted.items()])
        self.note(offer._replace(entries=offer.entries | {name: received[name] for name, old in wanted.items() if old}))
        return list(wanted)

    def results(self, offer: ProjectOffer, excluded: Sequence[str]) -> tuple[Listing, Listing]:
        """Return what a script has written here and is not home yet, and what was received under these names."""
        received, results = self._follow_deletions(offer), {}
        for name, entry in Project(self.root, [self.root], excluded).survey().entries.items():
            if not any(
                entry.matches(known.get(name), self._tick) for known in (offer.entries, offer.fetched, received)
            ):
                results[name] = entry
        return results, {name: received[name] for name in results if name in received}

    def note(self, offer: ProjectOffer) -> None:
        """Remember that this mirror has got these entries."""
        write_private(self._record, json.dumps({"entries": offer.entries, "time": offer.time}).encode())

    def note_saved(self, path: str) -> None:
        """Remember that the script has saved this file here."""
        with self._saved.open("ab") as names:
            names.write(os.fsencode(os.path.relpath(path, self.root)) + b"\0")

    def _saved_here(self) -> set[str]:
        return set(os.fsdecode(self._saved.read_bytes()).split("\0")) if self._saved.exists() else set()

    def _follow_deletions(self, offer: ProjectOffer) -> Listing:
        """Delete what the user has deleted since the last update. Returns the entries of that update."""
        received, updated = _read_received(self._record)
        for name, moment in offer.deletions.items():
            if moment > updated:
                with suppress(OSError, ValueError):  # if the way to it is a link, it is not ours
                    self._discard(name, received)
        return received

    def _withdraw(self, withheld: Collection[str], received: Listing) -> None:
        """Delete what was received before it was excluded. What the script has written there stays."""
        paths = set(map(PurePosixPath, withheld))
        for name in reversed(received):
            if not paths.isdisjoint([PurePosixPath(name), *PurePosixPath(name).parents]):
                with suppress(OSError):  # a folder has other files
                    if self._is_as_received(name, received):
                        (os.rmdir if received[name].is_folder else os.unlink)(path_within(self.root, name))

    def _discard(self, name: str, received: Listing) -> None:
        """Free a path. This is the only place at which a mirror gives up a file that a script may have written."""
        path = path_within(self.root, name)
        if path.is_dir() and not path.is_symlink():
            for child in list(path.iterdir()):
                if child.name != "__pycache__":
                    self._discard(f"{name}/{child.name}", received)
            shutil.rmtree(path)
        elif self._is_as_received(name, received):
            path.unlink()
        elif os.path.lexists(path):
            self.earlier.move(name)

    def _is_as_received(self, name: str, received: Listing) -> bool:
        return name in received and received[name].matches(Entry.of(self.root / name), self._tick)

    def _check_room(self, sizes: Sequence[tuple[int, int]]) -> None:
        """``sizes``: of each new file, and of the old one, which stays until the new one is whole."""
        needed = sum(new - old for new, old in sizes) + max((old for _, old in sizes), default=0)
        if needed > (free := shutil.disk_usage(self.root).free):
            raise UserError(
                f"the copy needs {format_size(needed)}, but ~/{JOBS} has room for {format_size(free)}: free some "
                "space, or leave out large files with --exclude"
            )


def _tick_of(folder: Path) -> int:
    """Return the nanoseconds to which a disk rounds times down: 100 for SMB, and two seconds for FAT."""
    round_time = 10**18
    with NamedTemporaryFile(dir=folder) as probe:
        os.utime(probe.name, ns=(round_time - 1, round_time - 1))
        tick = round_time - os.stat(probe.name).st_mtime_ns
    return max(1, tick)
