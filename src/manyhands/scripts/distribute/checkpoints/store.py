"""The checkpoints of one training, on hosts that need not share a disk.

Each rank writes its own state into a *rank file* (``rank_files.py``). A script's checkpoint has nothing else. A
library's checkpoint also has the library's files (``library_files.py``), which one rank writes on each disk. So a save
sends no files. When the training resumes, a host gets what it lacks from the others (``fetching.py``).

A save never harms the previous checkpoint, which is deleted only after all hosts have committed a later one. So if a
host is killed during a save, the next start finds this:

- *Some rank had not written its rank file.* That checkpoint is incomplete, so the same ranks continue from the previous
  one. If the number of ranks has changed, a script takes the workers that were saved (`membership.assign`).
- *No host had committed the library's files.* All continue from the previous checkpoint. The next save deletes the
  unfinished one.
- *One host had committed them.* It does so only when all have written everything, so the others commit too, and all
  continue from the new checkpoint.
"""

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from manyhands.scripts.distribute.checkpoints.disks import Disks
from manyhands.scripts.distribute.checkpoints.fetching import RankFileFetcher, fetch_library_files
from manyhands.scripts.distribute.checkpoints.library_files import UNKNOWN_RUN, LibraryCheckpoint
from manyhands.scripts.distribute.checkpoints.membership import Assignment, RankFile
from manyhands.scripts.distribute.checkpoints.origins import Origin, RunChoice, SavedRun, choose_run
from manyhands.scripts.distribute.checkpoints.rank_files import (
    FindMismatch,
    files_in,
    read_labels,
    read_state,
    write_state,
)
from manyhands.scripts.distribute.checkpoints.replicas import State
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.admission import keep_out_unlike_folders
from manyhands.utils.errors import UserError
from manyhands.utils.processes import launcher
from manyhands.utils.terminal.notices import notify

SAVE, LOAD = "run.save()", "run.load()"
Held = list[list[SavedRun]]
"""for each rank, the labels of the checkpoints that it sees"""


class RankSnapshot(NamedTuple):
    """A rank's state, to be saved."""

    step: int
    summary: Any
    """the little that the other ranks must know of it"""
    content: Callable[[list[Any]], State]
    """takes the summaries of all ranks, and returns what goes into the rank file"""


class LoadedState(NamedTuple):
    content: State
    assignment: Assignment
    label: SavedRun | None
    """of this rank's file, on the host from which that has come"""


class CheckpointStore:
    """Surveys the hosts, chooses a checkpoint, fetches it, commits new ones and prunes old ones.

    All ranks must make each call together, except for those that prune. ``connect``: gives the job for a block.
    ``last_file``: as in `LibraryCheckpoint`.
    """

    def __init__(self, connect: Callable[[], AbstractContextManager[ScriptJob]], last_file: str | None = None) -> None:
        self._connect, self._last_file = connect, last_file
        self.origin = Origin(settings={})
        """of this training. Whenever the ranks survey or save, they take that of rank 0"""
        self.is_writer = False
        """whether this rank writes and prunes the library's files on its disk, as of the latest save"""
        self._has_resumed = False
        self._used_folders: set[Path] = set()
        self._latest: dict[Path, int] = {}
        """by folder, the number of the rank files that this training has written or read last"""

    @contextmanager
    def meeting(self, call: str) -> Iterator[Disks]:
        launcher.report_managed_checkpoints()
        with self._connect() as job:
            yield Disks(job, call)

    def add_settings(self, settings: Mapping[str, Any]) -> None:
        """Say what tells this training from others."""
        self.origin = replace(self.origin, settings={**self.origin.settings, **settings})

    def at(self, path: Path | str) -> LibraryCheckpoint:
        return LibraryCheckpoint(Path(path).absolute(), self._last_file)

    def is_own(self, path: Path | str) -> bool:
        """Whether this disk has a library checkpoint there that is of this run, or of one that it continues."""
        return (label := self.at(path).label()) is not None and label.run in self.origin.lineage

    # ---- commit

    def save(self, folder: Path, snapshot: RankSnapshot) -> int:
        """Add rank files to a folder, and keep only the previous ones beside them. Returns their number.

        If a disk fails, all ranks raise UserError, and the training can go on.
        """
        with self.meeting(SAVE) as disks:

            def propose() -> tuple[dict[str, Any], int]:
                highest = max((file.number for file in files_in(folder)), default=0)
                return self._propose(folder, lambda: read_labels(folder), snapshot), highest

            proposals, numbers = zip(*disks.at_all_ranks(folder, propose), strict=True)
            label, previous = self._agree(proposals), self._latest.get(folder, 0)
            file = RankFile(max(label.step, 1 + max(previous, *numbers)), disks.rank, len(proposals), label.token)
            try:
                disks.at_all_ranks(folder, lambda: _write_snapshot(folder, file, snapshot, proposals, label))
            except UserError:
                _delete(folder, [file])
                raise
        _delete(folder, [old for old in files_in(folder) if old.run == label.run and old.number < previous])
        self._latest[folder] = file.number
        return file.number

    @contextmanager
    def saving(
        self,
        path: Path,
        step: int,
        take_snapshot: AbstractContextManager[RankSnapshot] | None,
        *,
        in_place: bool = False,
    ) -> Iterator[Path]:
        """Yields where the library must write, at the ranks with `is_writer`. Afterwards, all disks have ``path``.

        ``take_snapshot``: None for a checkpoint without rank files. ``in_place``: without a draft, for a library whose
        subclasses expect the folder under its name while they save. If a disk fails, the job ends.
        """
        checkpoint = self.at(path)
        with self.meeting(SAVE) as disks, disks.changing(checkpoint.path), ExitStack() as pause:
            snapshot = pause.enter_context(take_snapshot) if take_snapshot else None
            proposal = self._propose(checkpoint.path.parent, checkpoint.labels_of_siblings, snapshot, step)
            workspace = checkpoint.path.parent if in_place else checkpoint.workspace  # `prepare` may move the folder
            with disks.electing(workspace, proposal) as (self.is_writer, proposals):
                label = self._agree(proposals)
                if self.is_writer:
                    checkpoint.prepare(label, in_place=in_place)
            written = checkpoint if in_place else checkpoint.draft
            try:
                if snapshot:
                    file = RankFile(max(label.step, 1), disks.rank, len(proposals), label.token)
                    _write_snapshot(written.ranks, file, snapshot, proposals, label)
                pause.close()
                yield written.path
                written.flush()
            except Exception:
                if self.is_writer:
                    with suppress(OSError):
                        written.delete()
                        checkpoint.delete_draft()
                raise
            disks.gather()  # from here on, any host may commit
            if self.is_writer:
                written.commit()
                checkpoint.take_draft()
            disks.gather()  # from here on, older checkpoints may be pruned

    def _propose(
        self, folder: Path, read_others: Callable[[], list[SavedRun]], snapshot: RankSnapshot | None, step: int = 0
    ) -> dict[str, Any]:
        """What this rank tells the others before a save. The first time, it names the runs that are in the folder."""
        others = [] if folder in self._used_folders else [label.run for label in read_others()]
        self._used_folders.add(folder)
        step, summary = (snapshot.step, snapshot.summary) if snapshot else (step, None)
        label = SavedRun(origin=self.origin, step=step, saved=time.time(), token=self.origin.run + secrets.token_hex(4))
        return {"label": asdict(label), "runs": others, "summary": summary}

    def _agree(self, proposals: Sequence[Mapping[str, Any]]) -> SavedRun:
        """Take the label of rank 0. This run replaces the others, which the script has not wanted to continue."""
        label = SavedRun.from_dict(proposals[0]["label"])
        others = set(label.origin.replaces).union(*(proposal["runs"] for proposal in proposals)) - {label.run}
        self.origin = replace(label.origin, replaces=sorted(others))
        return replace(label, origin=self.origin)

    # ---- survey and choose

    def _survey(self, disks: Disks, folder: Path, read: Callable[[], Iterable[SavedRun | None]]) -> Held:
        """Tell each other the labels that each rank can ``read``. Leave out the checkpoints whose files no host has."""
        told = disks.at_all_ranks(folder, lambda: (asdict(self.origin), [asdict(label) for label in read() if label]))
        self.origin = Origin(**told[0][0])
        held = [list(map(SavedRun.from_dict, labels)) for _, labels in told]
        usable = {(label.name, label.token) for label in chain(*held) if label.has_files}
        return [[label for label in labels if (label.name, label.token) in usable] for labels in held]

    def _choose(self, disks: Disks, held: Held, warn: Callable[[str], None]) -> RunChoice | None:
        """Choose the run to continue. Raises UserError if it is unclear which one is meant."""
        try:
            choice = choose_run(held, self.origin, skips_checks=disks.job.skips_checks)
        except UserError as error:
            keep_out_unlike_folders(disks.job, _runs_in(held), str(error))
            raise
        for warning in choice.warnings if choice else ():
            warn(warning)
        return choice

    # ---- fetch

    @contextmanager
    def loading(
        self,
        folder: Path,
        ranks_per_worker: int,
        find_mismatch: FindMismatch,
        warn: Callable[[str], None],
        *,
        is_chosen: bool,
        number: int | None,
    ) -> Iterator[LoadedState | None]:
        """Yields this rank's newest state, or None if there is none. If the block succeeds, its run continues.

        ``is_chosen``: whether the folder is part of a checkpoint that `resume` has chosen. ``number``: from `save`.
        If a disk fails, all ranks raise UserError, and the training can go on.
        """
        with self.meeting(LOAD) as disks:
            place = disks.describe(folder)
            held = self._survey(disks, folder, lambda: read_labels(folder, place, find_mismatch))
            choice = None if is_chosen else self._choose(disks, held, warn)
            unwanted = {label.name for label in chain(*held) if choice and label.run != choice.saved.run}

            def is_wanted(file: RankFile) -> bool:
                return file.name not in unwanted and number in (None, file.number)

            fetcher = RankFileFetcher(disks, folder, ranks_per_worker, is_wanted)
            try:
                if not (assignment := fetcher.fetch(warn)):
                    yield None
                    return
                file = assignment.files[disks.rank]
                label = next((label for label in chain(held[disks.rank], *held) if label.name == file.name), None)
                yield LoadedState(read_state(folder, file, ranks_per_worker), assignment, label)
            except UserError:
                _delete(folder, fetcher.copies)  # the checkpoint of another training must not spread to all hosts
                raise
        self._latest[folder] = assignment.number
        if choice:
            self.origin = choice.origin

    def resume(
        self, paths: Sequence[Path], home: Path, more_settings: Callable[[], Mapping[str, Any]] = dict
    ) -> Path | None:
        """Choose the newest library checkpoint of this training among the ``paths`` of all ranks, and fetch it.

        ``home``: this rank's usual folder of checkpoints. ``more_settings``: called if the hosts have different runs.
        Returns None if no host has any of them. Raises UserError if it is unclear which run is meant.
        """
        with self.meeting(LOAD) as disks:
            local = disks.local_paths(paths, home)
            held = self._survey(disks, home, lambda: [self.at(path).survey(disks.describe) for path in local.values()])
            if any(label.run != UNKNOWN_RUN for label in chain(*held)):
                held = [[label for label in labels if label.run != UNKNOWN_RUN] for labels in held]
            runs = _runs_in(held)
            if any(len(own) > 1 or own != runs[0] for own in runs):
                self.add_settings(disks.gather(more_settings())[0])
            warn: Callable[[str], None] = notify if disks.job.place.local_rank == 0 else lambda _: None
            if not (choice := self._choose(disks, held, warn)):
                return None
            self.origin, self._has_resumed = choice.origin, True
            fetch_library_files(disks, self.at(local[choice.saved.name]), choice.saved)
            return local[choice.saved.name]

    def fetch(self, path: Path, *, of_any_run: bool = False) -> bool:
        """Give each host a library checkpoint whose weights are needed. Returns whether any host has had it."""
        with self.meeting(LOAD) as disks:
            labels = list(chain(*self._survey(disks, path, lambda: [self.at(path).survey(disks.describe)])))
            own = [label for label in labels if label.run in self.origin.lineage]
            if own or not of_any_run:
                labels = own
            has_several_runs = len({label.run for label in labels}) > 1  # otherwise, any settings will do
            if choice := choose_run([labels], self.origin if has_several_runs else replace(self.origin, settings={})):
                fetch_library_files(disks, self.at(path), choice.saved)
            return bool(choice)

    # ---- prune a library's checkpoints, which each writer does on its own

    def make_way(self, path: Path) -> None:
        """Move another run's checkpoint away, because the library is about to write there."""
        if self.is_writer:
            self.at(path).make_way(self.origin.run)

    def remove(self, path: Path) -> None:
        """Delete a checkpoint. That of another run stays; after a new start it moves, or it would seem the latest."""
        if not self.is_writer:
            return
        if not self.at(path).is_of_another_run(self.origin.run):
            self.at(path).delete()
        elif not self._has_resumed:
            self.at(path).set_aside()

    def prune(self, paths: Sequence[Path], limit: int | None, keep: Collection[str]) -> None:
        """`remove` the oldest checkpoints beyond the ``limit``, but none whose name is in ``keep``."""
        if not self.is_writer or not limit or limit < 0:
            return
        ages = {
            path: (label.run == self.origin.run, label.saved)
            for path in paths
            if path.name not in keep and (label := self.at(path).label())
        }
        for path in sorted(ages, key=ages.__getitem__, reverse=True)[max(0, limit - len(keep)) :]:
            self.remove(path)


def _write_snapshot(
    folder: Path, file: RankFile, snapshot: RankSnapshot, proposals: Sequence[Mapping[str, Any]], label: SavedRun
) -> None:
    content = snapshot.content([proposal["summary"] for proposal in proposals])
    write_state(folder, file, content | {"origin": asdict(label.origin), "saved": label.saved})


def _delete(folder: Path, files: list[RankFile]) -> None:
    for file in files:
        with suppress(OSError):  # another rank may share the folder
            (folder / file.name).unlink()


def _runs_in(held: Held) -> list[set[str]]:
    return [{label.run for label in labels} for labels in held]
