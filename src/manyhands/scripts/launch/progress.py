"""What a launcher has seen of a script's checkpoints, over all starts of the script. This imports no torch."""

import os
import re
import threading

from manyhands.scripts.job.checkpoint_log import FileUse

REPORT = re.compile(r"\.(out|txt|md|html|csv|tsv|jsonl?|ya?ml|png|jpe?g|gif|svg|pdf|mp4|wav|lock)$|\blog$|tfevents")
CHECKPOINT = re.compile("checkpoint|ckpt|snapshot|state", re.IGNORECASE)


def is_report(path: str) -> bool:
    """Whether a file is for people. A script that resumes may overwrite one that it has never read."""
    name = os.path.basename(path)
    return bool(REPORT.search(name)) and not CHECKPOINT.search(name)


class SavedProgress:
    """Follows the `CheckpointLog` of a host. One thread may `note`, while another one asks."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._checkpoints: dict[str, FileUse] = {}
        self.first_start = self.first_step = 0.0
        """the times at which the script has first been started, and has first stepped; 0 until then"""
        self.has_own_checkpoints = False
        """whether `distribute` or an integration saves and loads for the script. Others must show that they do."""
        self.finished_saves = 0
        """grows when the script has saved, and no further file of that checkpoint is expected"""
        self.has_loaded = False
        """whether a start has opened a file of an earlier one. That is no proof that the script resumes."""
        self._has_failed_to_resume = False
        self.begin_attempt()

    def begin_attempt(self) -> None:
        self.has_forgotten = False
        """whether the latest start was stopped, because it has opened no file of an earlier one"""
        self._has_stepped = self._is_saving = False
        self._writes: set[tuple[str, str]] = set()
        self._saves_at_start = self.finished_saves

    def note(self, use: FileUse) -> None:
        with self._lock:
            if use.is_write:
                self._note_write(use)
            elif use.action == "started":
                self.first_start = self.first_start or use.moment
            elif use.action == "stepped":
                if not self.first_step:
                    self._checkpoints, self.first_step = {}, use.moment
                self.finished_saves += self._is_saving
                self._has_stepped, self._is_saving, self._has_failed_to_resume = True, False, False
            self.has_loaded |= use.action == "loaded"
            self.has_forgotten |= use.action == "forgot"
            self.has_own_checkpoints |= use.action == "managed"

    def _note_write(self, use: FileUse) -> None:
        """A file that is written before the first step holds settings or data. Some scripts show no steps."""
        is_of_training = use.step > 0 if self.first_step else (use.action, use.path) in self._writes
        self._writes.add((use.action, use.path))
        if is_of_training and (use.action == "saved" or not is_report(use.path)):
            self._checkpoints.pop(use.path, None)
            self._checkpoints[use.path] = use
            self._is_saving, self._has_failed_to_resume = bool(self.first_step), False
            self.finished_saves += not self.first_step

    def note_failed_resumption(self) -> None:
        """The user's arguments for resuming have failed. Perhaps there was nothing to resume from."""
        self._has_failed_to_resume = not (self.has_trained or self.has_loaded)

    @property
    def checkpoints(self) -> list[str]:
        """The paths of the files that the script has saved during its training, the newest last."""
        with self._lock:
            return [] if self.has_own_checkpoints else list(self._checkpoints)

    @property
    def last_save(self) -> tuple[str, str] | None:
        """The path and the digest of the newest file that ``torch.save`` has written."""
        with self._lock:
            saves = [(use.path, use.digest) for use in self._checkpoints.values() if use.digest]
        return saves[-1] if saves and not self.has_own_checkpoints else None

    @property
    def has_begun(self) -> bool:
        """Whether the script has anything to lose."""
        return bool(self.first_step or self.has_own_checkpoints or self._checkpoints)

    @property
    def is_at_risk(self) -> bool:
        """Whether it has begun, and is not known to resume."""
        return self.has_begun and not self.has_own_checkpoints

    @property
    def may_have_saved(self) -> bool:
        """Whether arguments that make the script resume may find something. Without any checkpoint, many fail.

        A script may have saved in a way that we cannot see, as with HDF5.
        """
        return bool(self.has_own_checkpoints or self.last_save) or not self._has_failed_to_resume

    @property
    def has_advanced(self) -> bool:
        """Whether the script has saved since its latest start."""
        return self.finished_saves > self._saves_at_start

    @property
    def has_trained(self) -> bool:
        """Whether the script has stepped or saved since its latest start."""
        return self._has_stepped or self.has_advanced
