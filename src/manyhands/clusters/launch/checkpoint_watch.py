"""An agent's side of the `CheckpointLog`: it keeps a start of the script from destroying what earlier ones have saved.

It does not matter how a script overwrites or deletes its files, because they are copied before it starts.
"""

import os
import shutil
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from manyhands.clusters.launch.addresses import name_some
from manyhands.clusters.launch.checkpoint_log import CheckpointLog, FileUse
from manyhands.clusters.launch.earlier_files import EarlierFiles
from manyhands.clusters.launch.place import SKIPS_CHECKS, ScriptStopped
from manyhands.clusters.launch.progress import SavedProgress, is_report
from manyhands.clusters.launch.project import CODE, Entry, Project, holds_home
from manyhands.clusters.launch.settings import HostSettings
from manyhands.clusters.launch.supervision import Caution
from manyhands.utils.config.units import format_size
from manyhands.utils.system import launcher


class CheckpointWatch:
    """With ``--ssh``, the supervisor restarts the script and remembers its saves. Otherwise, the agent does both."""

    def __init__(self, settings: HostSettings, folder: Path, say: Callable[[str], None]) -> None:
        self._settings, self._log, self._say = settings, CheckpointLog(folder), say
        self._lock = threading.Lock()
        self._progress, self._caution = SavedProgress(), Caution.NONE
        self._copies = EarlierFiles(Path.cwd())
        self._overruling_option = "--skip-checks"
        if supervision := settings.supervision:
            self._progress = SavedProgress(supervision.role.checkpoints, supervision.role.first_step)
            self._overruling_option = "an empty --restart-with="
        os.environ[launcher.MANAGED_FILE] = str(self._log.managed_file)

    def begin_start(self, *, is_first_host: bool) -> None:
        """Only the host with rank 0 must resume, because a script may load there for all. Raises ScriptStopped."""
        self.end_start()
        if supervision := self._settings.supervision:
            self._caution = supervision.role.caution
        elif not self._settings.restarts:
            return
        elif is_first_host and SKIPS_CHECKS not in os.environ and not self._progress.resumes:
            self._caution = Caution.MUST_RESUME
        self._progress.begin_attempt()
        self._log.expect(save.path for save in self._progress.earlier)
        if self._caution != Caution.NONE:
            self._keep_copies(self._seen_files() | _written_since(self._progress.first_step))

    def look(self) -> None:
        """Take what the ranks have logged since the last time."""
        with self._lock:
            uses = self._log.take_new()
            if self._log.is_managed and not self._progress.has_own_checkpoints:
                uses.insert(0, FileUse("managed"))
            for use in uses:
                self._progress.note(use)
                if self._settings.supervision:
                    self._settings.supervision.tell_file_use(use)

    def check_resumed(self) -> None:
        """Raise ScriptStopped if the script trains from its beginning, although it had to resume."""
        if self._caution == Caution.MUST_RESUME and self._progress.has_forgotten:
            raise ScriptStopped(
                f"{self._settings.script} has not loaded its checkpoint after the restart, so it was stopped. The "
                f"checkpoint is safe. To let the script run all the same, give {self._overruling_option}"
            )

    def end_start(self) -> None:
        """Call this when no rank runs. A start that had to resume, and has not, leaves the checkpoints as they were."""
        self.look()
        progress, copies = self._progress, self._copies
        with suppress(OSError):  # the copies stay
            if self._caution == Caution.MUST_RESUME and not progress.resumes:
                saves = [save.path for save in progress.earlier]
                for name in copies.names:
                    is_seen = any(map(Path(name).is_relative_to, saves))
                    if is_seen and (progress.has_forgotten or not os.path.exists(name)):
                        copies.put_back(name)
            copies.drop_needless_copies()
        self._caution, self._copies = Caution.NONE, EarlierFiles(Path.cwd())

    def _seen_files(self) -> set[str]:
        paths = [Path(save.path) for save in self._progress.earlier]
        return {str(file) for path in paths for file in (path, *path.rglob("*")) if file.is_file()}

    def _keep_copies(self, names: Collection[str]) -> None:
        if not names:
            return
        shown, folder = name_some(sorted(names)), self._copies.folder
        try:
            size = sum(entry.size for name in names if (entry := Entry.of(Path(name))))
            if 2 * size > shutil.disk_usage(".").free:
                raise OSError(0, f"{format_size(size)} would fill over half of the free space")
            for name in names:
                with suppress(FileNotFoundError):  # another program's file has gone meanwhile
                    self._copies.copy(name)
        except OSError as error:
            raise ScriptStopped(
                f"{self._settings.script} might overwrite {shown}, and no copy can be kept ({error.strerror}). If it "
                f"resumes by itself, give {self._overruling_option}"
            ) from None
        self._say(f"in case the script does not resume from its checkpoint, {folder} has a copy of {shown}")


def _written_since(moment: float) -> set[str]:
    """Return the files of the working folder that may be checkpoints, also if a library has written them in C."""
    folder = Path.cwd()
    if not moment or holds_home(folder):
        return set()
    entries = Project(folder, [folder]).survey().entries
    newer = (name for name, entry in entries.items() if entry.modified > 1e9 * moment)
    return {os.path.normpath(name) for name in newer if not (is_report(name) or name.endswith(CODE))}
