"""Brings the files of a checkpoint to the hosts that lack them. All ranks must make each call together."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from manyhands.scripts.distribute.checkpoints.disks import Disks
from manyhands.scripts.distribute.checkpoints.library_files import LibraryCheckpoint
from manyhands.scripts.distribute.checkpoints.membership import Assignment, RankFile, assign
from manyhands.scripts.distribute.checkpoints.origins import SavedRun
from manyhands.scripts.distribute.checkpoints.rank_files import files_in, find_damage
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import inform


class RankFileFetcher:
    """Finds the newest sound rank files in a folder, among those that are wanted, and gives each rank its own."""

    def __init__(
        self, disks: Disks, folder: Path, ranks_per_worker: int, is_wanted: Callable[[RankFile], bool]
    ) -> None:
        self._disks, self._folder, self._ranks_per_worker, self._is_wanted = disks, folder, ranks_per_worker, is_wanted
        self._damaged: dict[RankFile, str] = {}
        self.copies: list[RankFile] = []
        """the files that this rank has got from others"""

    def fetch(self, warn: Callable[[str], None]) -> Assignment | None:
        """Returns which file each rank loads, or None if there is none. Raises UserError if none can be used."""
        while assignment := assign(held := self._held(), self._ranks_per_worker):
            while self._copy_a_missing_file(assignment, held):
                held = self._held()
            if self._are_sound(assignment):
                for file, failure in self._damaged.items():
                    how = "from the checkpoint before it" if assignment.number < file.number else "without this file"
                    warn(f"{failure}, so the run continues {how}")
                return assignment
        if self._damaged:
            raise UserError(f"{self._damaged.popitem()[1]}: restore it, or choose another folder to start again")
        if any(held):
            raise UserError(
                f"no worker has the files of all its {self._ranks_per_worker} ranks in {self._folder}: keep "
                "`ranks_per_worker` and restore the missing files, or choose another folder to start again"
            )
        return None

    def _held(self) -> list[set[RankFile]]:
        """List the wanted files that each rank sees, without the damaged ones."""
        folder = self._folder
        told: list[Any] = self._disks.at_all_ranks(
            folder, lambda: [tuple(file) for file in files_in(folder) if self._is_wanted(file)]
        )
        return [{RankFile(*fields) for fields in files} - self._damaged.keys() for files in told]

    def _copy_a_missing_file(self, assignment: Assignment, held: list[set[RankFile]]) -> bool:
        """Returns whether a rank has lacked a file of its worker. One at a time, because other ranks may see it too.

        The copy goes to the disk, so the state survives if its first holder is lost before the next checkpoint.
        """
        lacking = [
            (rank, file)
            for rank, own in enumerate(assignment.files)
            for file in own.of_worker(self._ranks_per_worker)
            if file not in held[rank]
        ]
        if not lacking:
            return False
        target, file = lacking[0]
        source, path = next(rank for rank, files in enumerate(held) if file in files), self._folder / file.name
        size = self._disks.size_of(path, source)
        if self._disks.rank == target:
            inform(f"rank {target} has no file of the checkpoint, and gets {size / 1e6:,.1f} MB from rank {source}")
            self.copies.append(file)
        self._disks.send(path, source, path, target, size)
        return True

    def _are_sound(self, assignment: Assignment) -> bool:
        """Let each rank check its file, and note those that are damaged."""
        own = assignment.files[self._disks.rank]
        reasons = self._disks.at_all_ranks(self._folder, lambda: find_damage(self._folder, own, self._ranks_per_worker))
        for rank, (file, reason) in enumerate(zip(assignment.files, reasons, strict=True)):
            if reason:
                self._damaged[file] = f"rank {rank} cannot read {self._folder / file.name} ({reason})"
        return not any(reasons)


def fetch_library_files(disks: Disks, checkpoint: LibraryCheckpoint, label: SavedRun) -> None:
    """Give each disk the library's files of the checkpoint with this label. If all have them, write nothing."""
    with disks.changing(checkpoint.path):
        if any(disks.gather(checkpoint.was_interrupted(label))):
            with disks.electing(checkpoint.workspace) as (is_writer, _):
                if is_writer:
                    checkpoint.finish_interrupted(label)

        is_held = checkpoint.has(label)
        contents = disks.gather(checkpoint.contents() if is_held else {})
        sources = {name: rank for rank, names in reversed(list(enumerate(contents))) for name in names}
        if not sources and not all(disks.gather(is_held)):
            raise UserError(f"{label.place} is the script's working folder: copy its checkpoint to all hosts")
        own = contents[disks.rank]
        lacking = [
            name for name, rank in sources.items() if name not in own or checkpoint.differs(name, contents[rank][name])
        ]
        if not any(disks.gather(bool(lacking))):
            return

        with disks.electing(checkpoint.workspace) as (is_writer, _):
            if wanted := lacking if is_writer else []:
                checkpoint.delete_draft()
                checkpoint.draft.begin(label)
        if wanted and not is_held:
            inform(f"{disks.describe(checkpoint.path)} gets its files from {label.place}")
        for target, names in enumerate(disks.gather(wanted)):
            for name in names:
                original, source = checkpoint.file(name), sources[name]
                disks.send(original, source, checkpoint.draft.file(name), target, disks.size_of(original, source))
        if wanted:
            checkpoint.take_copies(label)
        disks.gather()
