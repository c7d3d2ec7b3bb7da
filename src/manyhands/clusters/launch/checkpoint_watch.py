"""An agent's side of the `CheckpointLog`: it protects the checkpoints of earlier starts of the script."""

import os
import threading
from pathlib import Path

from manyhands.clusters.launch.checkpoint_log import CheckpointLog, FileUse
from manyhands.clusters.launch.place import SKIPS_CHECKS
from manyhands.clusters.launch.progress import SavedProgress
from manyhands.clusters.launch.settings import HostSettings
from manyhands.utils.system import launcher


class CheckpointWatch:
    """With ``--ssh``, the supervisor restarts the script and remembers its saves. Otherwise, the agent does both."""

    def __init__(self, settings: HostSettings, folder: Path) -> None:
        self._settings, self._log, self._lock = settings, CheckpointLog(folder), threading.Lock()
        self._progress = SavedProgress()
        self._note = settings.supervision.tell_file_use if settings.supervision else self._progress.note
        self._is_managed = False
        os.environ[launcher.MANAGED_FILE] = str(self._log.managed_file)

    def begin_start(self, *, is_first_host: bool) -> None:
        """Only the host with rank 0 is guarded, because a script may load there for all."""
        if supervision := self._settings.supervision:
            self._log.protect(supervision.role.protected)
        elif self._settings.restarts:
            self.look()
            self._progress.begin_attempt()
            is_guarded = is_first_host and SKIPS_CHECKS not in os.environ
            self._log.protect(self._progress.checkpoints if is_guarded else [])

    def look(self) -> None:
        """Take what the ranks have logged since the last time."""
        with self._lock:
            if not self._is_managed and self._log.is_managed:
                self._is_managed = True
                self._note(FileUse("managed"))
            for use in self._log.take_new():
                self._note(use)
