"""What a launcher has seen of a script's checkpoints, over all starts of the script. This imports no torch."""

import os
import re
import threading
from collections import Counter

from manyhands.clusters.launch.checkpoint_log import FileUse, has_resumed

REPORT = re.compile(r"\.(log|out|txt|md|html|csv|tsv|jsonl?|ya?ml|png|jpe?g|gif|svg|pdf|mp4|wav|lock)$|tfevents")
CHECKPOINT = re.compile("checkpoint|ckpt|snapshot|state", re.IGNORECASE)


def is_report(use: FileUse) -> bool:
    """Whether a file is for people. A script that resumes may overwrite one that it has never read."""
    name = os.path.basename(use.path)
    return use.action == "written" and bool(REPORT.search(name)) and not CHECKPOINT.search(name)


class SavedProgress:
    """Follows the `CheckpointLog` of the host with rank 0. One thread may `note`, while another one asks."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._writes: dict[str, FileUse] = {}
        """the latest for each path, the newest last"""
        self._rewritten: set[str] = set()
        self._write_counts = Counter[tuple[str, str]]()
        self._reads: list[FileUse] = []
        """the files that the script has loaded or looked for since its latest start"""
        self._earlier: list[FileUse] = []
        """the `checkpoints` at its latest start"""
        self._uses_torch = self._has_stepped = self._has_failed_to_resume = False
        self._is_training = False
        """whether the script has stepped since its latest start"""
        self.has_own_checkpoints = False
        """whether `distribute` or an integration saves and loads for the script"""
        self.finished_saves = 0
        """grows when the script has saved, and no further file of that checkpoint is expected"""
        self._saves_at_start = 0
        self._is_saving = False

    def begin_attempt(self) -> None:
        self._earlier, self._reads = self.checkpoints, []
        self._write_counts.clear()
        self._saves_at_start, self._is_saving = self.finished_saves, False
        self._is_training = False

    def note(self, use: FileUse) -> None:
        with self._lock:
            if use.is_write:
                self._note_write(use)
            elif use.action in ("loaded", "sought"):
                self._reads.append(use)
            elif use.action == "stepped":
                self.finished_saves += self._is_saving
                self._has_stepped = self._is_training = True
                self._is_saving = self._has_failed_to_resume = False
            self._uses_torch |= use.action == "imported"
            self.has_own_checkpoints |= use.action == "managed"

    def _note_write(self, use: FileUse) -> None:
        self._write_counts[use.action, use.path] += 1
        if self._write_counts[use.action, use.path] > 1:
            self._rewritten.add(use.path)
        earlier = self._writes.pop(use.path, use)
        self._writes[use.path] = use._replace(step=max(use.step, earlier.step))
        if not is_report(use) and self._is_of_training(use):
            self._is_saving, self._has_failed_to_resume = self._has_stepped, False
            self.finished_saves += not self._has_stepped

    def note_failed_resumption(self) -> None:
        """The user's arguments for resuming have failed. Perhaps there was nothing to resume from."""
        self._has_failed_to_resume = not (self._is_training or self.has_advanced or self.resumes)

    def _is_of_training(self, use: FileUse) -> bool:
        """A file that is written before the first step holds settings or data. Some scripts show no steps."""
        return use.step > 0 if self._has_stepped else use.path in self._rewritten

    def _files_of_training(self) -> list[FileUse]:
        with self._lock:
            return [use for use in self._writes.values() if self._is_of_training(use)]

    @property
    def checkpoints(self) -> list[FileUse]:
        """The files that a restart must not overwrite without loading one, the newest last."""
        if self.has_own_checkpoints:
            return []
        return [use for use in self._files_of_training() if not is_report(use)]

    @property
    def last_save(self) -> tuple[str, str] | None:
        """The path and the digest of the newest file that ``torch.save`` has written."""
        saves = [(use.path, use.digest) for use in self.checkpoints if use.digest]
        return saves[-1] if saves else None

    @property
    def has_saved(self) -> bool:
        return self.has_own_checkpoints or bool(self.checkpoints)

    @property
    def may_have_saved(self) -> bool:
        """Whether arguments that make the script resume may find something. Without any checkpoint, many fail.

        A script that has trained may have saved in a way that we cannot see, as with HDF5.
        """
        if self.has_own_checkpoints or self.last_save:
            return True
        has_only_started = self._uses_torch and not (self._has_stepped or self._writes)
        return not (self._has_failed_to_resume or has_only_started)

    @property
    def has_advanced(self) -> bool:
        """Whether the script has saved since its latest start."""
        return self.finished_saves > self._saves_at_start

    @property
    def has_nothing_to_lose(self) -> bool:
        return not (self._has_stepped or self.has_saved)

    @property
    def resumes(self) -> bool:
        """Whether the script has begun by loading one of its checkpoints, or by looking for one."""
        checkpoints = self.checkpoints
        places = {place for use in checkpoints for place in (use.path, *folders_of(use.path))}
        reads = [use for use in self._reads.copy() if use.is_at_start]
        return any(use.path in places for use in reads) or has_resumed(reads, checkpoints)

    @property
    def has_forgotten(self) -> bool:
        """Whether the restarted script has saved new files, and has loaded none of the earlier ones."""
        return bool(self._earlier) and self.has_advanced and not has_resumed(self._reads.copy(), self._earlier)


def folders_of(path: str) -> list[str]:
    """Return the two innermost folders of a file, with a slash, as a `FileUse` names a folder that was listed."""
    folder = os.path.dirname(path)
    return [f"{name}/" for name in (folder, os.path.dirname(folder)) if name]
