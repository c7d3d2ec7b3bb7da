"""An agent's side of the `CheckpointLog`: it keeps a start of the script from destroying what earlier ones have saved.

It does not matter how a script overwrites or deletes its files, because they are copied before it starts.
"""

import os
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.checkpoint_log import CheckpointLog, EarlierSaves, FileUse
from manyhands.scripts.job.place import SKIPS_CHECKS, ScriptStopped
from manyhands.scripts.job.project import CODE, SETTINGS, Entry, Project, holds_home
from manyhands.scripts.job.settings import HostSettings
from manyhands.scripts.job.supervision import SAY_HOW, Caution
from manyhands.scripts.launch.earlier_files import EarlierFiles
from manyhands.scripts.launch.progress import SavedProgress, is_report
from manyhands.utils.config.units import format_size
from manyhands.utils.processes import launcher


class CheckpointWatch:
    """Follows the starts of the script on one host. With ``--ssh``, there is only one, and the supervisor is told."""

    def __init__(self, settings: HostSettings, folder: Path, say: Callable[[str], None]) -> None:
        self._settings, self._log, self._say = settings, CheckpointLog(folder), say
        self._lock = threading.Lock()
        self.progress = SavedProgress()
        self._copies = EarlierFiles(Path.cwd())
        os.environ[launcher.MANAGED_FILE] = str(self._log.managed_file)

    def begin_start(self, caution: Caution, checkpoints: Iterable[str], since: float) -> None:
        """Protect the ``checkpoints``, and all files that have changed ``since`` a time; 0 stands for none.

        Raises ScriptStopped if that is not possible.
        """
        self.progress.begin_attempt()
        self._log.add(FileUse("started", moment=time.time()))
        if caution == Caution.NONE:
            self._log.expect(EarlierSaves([], []))
            return
        seen, changed = _files_in(checkpoints), _changed_since(since)
        candidates = seen | {name for name in changed if not (is_report(name) or name.endswith(SETTINGS))}
        must_load = caution == Caution.MUST_RESUME and bool(candidates)
        remedy = SAY_HOW if self._settings.supervision else "To run it all the same, give --max-restarts 100"
        self._log.expect(EarlierSaves(list(seen), list(candidates), must_load, remedy))
        try:
            self._keep_copies(seen | changed)
        except OSError as error:
            problem = f"no copy of {name_some(sorted(seen or changed))} can be kept ({error.strerror})"
            if caution == Caution.MUST_RESUME or (caution == Caution.KEEPS_COPIES and SKIPS_CHECKS not in os.environ):
                takes_word = caution == Caution.MUST_RESUME and self._settings.supervision
                option = "--restart-with" if takes_word else "--skip-checks"
                raise ScriptStopped(
                    f"{problem}, and {self._settings.script} might overwrite that. If it resumes, give {option}"
                ) from None
            self._say(f"{problem}, so launch trusts that the script resumes")

    def look(self) -> None:
        """Take what the ranks have logged since the last time."""
        with self._lock:
            uses = self._log.take_new()
            if self._log.is_managed and not self.progress.has_own_checkpoints:
                uses.insert(0, FileUse("managed"))
            for use in uses:
                self.progress.note(use)
                if self._settings.supervision:
                    self._settings.supervision.tell_file_use(use)

    def end_start(self) -> None:
        """Call this when no rank runs. A start that was stopped for not resuming leaves the files as they were."""
        self.look()
        copies, self._copies = self._copies, EarlierFiles(Path.cwd())
        with suppress(OSError):  # the copies stay
            copies.drop_copies(puts_back=self.progress.has_forgotten)

    def _keep_copies(self, names: Collection[str]) -> None:
        if not names:
            return
        size = sum(entry.size for name in names if (entry := Entry.of(Path(name))))
        if 2 * size > shutil.disk_usage(".").free:
            raise OSError(0, f"{format_size(size)} would fill over half of the free space")
        for name in names:
            with suppress(FileNotFoundError):  # another program's file has gone meanwhile
                self._copies.copy(name)
        self._say(f"in case the script does not resume, {self._copies.folder} has a copy of {name_some(sorted(names))}")


def _files_in(paths: Iterable[str]) -> set[str]:
    """A checkpoint may be a folder."""
    return {str(file) for path in map(Path, paths) for file in (path, *path.rglob("*")) if file.is_file()}


def _changed_since(moment: float) -> set[str]:
    """Return files of the working folder, also those that a library has written in C. Code is the user's."""
    folder = Path.cwd()
    if not moment or holds_home(folder):
        return set()
    entries = Project(folder, [folder]).survey().entries
    newer = (name for name, entry in entries.items() if entry.modified > 1e9 * moment)
    return {os.path.normpath(name) for name in newer if not name.endswith(CODE)}
