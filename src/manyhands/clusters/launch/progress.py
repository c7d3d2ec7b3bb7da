"""What a launcher has seen of a script's checkpoints, over all starts of the script. This imports no torch."""

import os
import re
import threading
from collections.abc import Iterable

from manyhands.clusters.launch.checkpoint_log import WARM_UP, FileUse

REPORT = re.compile(r"\.(out|txt|md|html|csv|tsv|jsonl?|ya?ml|png|jpe?g|gif|svg|pdf|mp4|wav|lock)$|\blog$|tfevents")
CHECKPOINT = re.compile("checkpoint|ckpt|snapshot|state", re.IGNORECASE)


def is_report(path: str) -> bool:
    """Whether a file is for people. A script that resumes may overwrite one that it has never read."""
    name = os.path.basename(path)
    return bool(REPORT.search(name)) and not CHECKPOINT.search(name)


class SavedProgress:
    """Follows the `CheckpointLog` of the host with rank 0. One thread may `note`, while another one asks.

    ``checkpoints`` and ``first_step``: those of earlier starts.
    """

    def __init__(self, checkpoints: Iterable[FileUse] = (), first_step: float = 0.0) -> None:
        self._lock = threading.Lock()
        self._checkpoints = {use.path: use for use in checkpoints}
        self.first_step = first_step
        """the time at which the script has first stepped; 0 until then"""
        self.has_own_checkpoints = False
        """whether `distribute` or an integration saves and loads for the script"""
        self.finished_saves = 0
        """grows when the script has saved, and no further file of that checkpoint is expected"""
        self._has_failed_to_resume = False
        self.begin_attempt()

    def begin_attempt(self) -> None:
        self.earlier = self.checkpoints
        """the `checkpoints` at the latest start"""
        self.steps = 0
        """since then, as far as the log tells"""
        self._loads: list[FileUse] = []
        self._writes: set[tuple[str, str]] = set()
        self._saves_at_start, self._is_saving = self.finished_saves, False

    def note(self, use: FileUse) -> None:
        with self._lock:
            if use.is_write:
                self._note_write(use)
            elif use.action == "loaded" and use.step <= WARM_UP:
                if self._writes.isdisjoint([("saved", use.path), ("written", use.path)]):
                    self._loads.append(use)
            elif use.action == "stepped":
                if not self.first_step:
                    self._checkpoints, self.first_step = {}, use.moment
                self.finished_saves += self._is_saving
                self.steps, self._is_saving, self._has_failed_to_resume = use.step, False, False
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
        self._has_failed_to_resume = not (self.steps or self.has_advanced or self.resumes)

    @property
    def checkpoints(self) -> list[FileUse]:
        """The files that the script has saved during its training, the newest last."""
        with self._lock:
            return [] if self.has_own_checkpoints else list(self._checkpoints.values())

    @property
    def last_save(self) -> tuple[str, str] | None:
        """The path and the digest of the newest file that ``torch.save`` has written."""
        saves = [(use.path, use.digest) for use in self.checkpoints if use.digest]
        return saves[-1] if saves else None

    @property
    def has_saved(self) -> bool:
        return self.has_own_checkpoints or bool(self.checkpoints)

    @property
    def has_begun(self) -> bool:
        """Whether the script has anything to lose."""
        return bool(self.first_step) or self.has_saved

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
    def resumes(self) -> bool:
        """Whether the script has begun by loading one of its checkpoints. It may have renamed the file."""
        saves = self.earlier or self.checkpoints
        paths, digests = {save.path for save in saves}, {save.digest for save in saves if save.digest}
        folders = tuple(path + os.sep for path in paths)  # a script may fill a folder, and then rename that
        loads = self._loads.copy()
        return self.has_own_checkpoints or any(
            use.path in paths or use.digest in digests or use.path.startswith(folders) for use in loads
        )

    @property
    def has_forgotten(self) -> bool:
        """Whether the restarted script trains, and has loaded none of its earlier checkpoints."""
        return bool(self.earlier) and (self.steps > WARM_UP or self.has_advanced) and not self.resumes
