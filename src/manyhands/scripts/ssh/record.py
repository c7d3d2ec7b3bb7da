"""What a new supervisor needs to go on with a job. It stays on the user's machine until the job has finished."""

import glob
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

from manyhands.scripts.job.checkpoint_log import CheckpointLog, FileUse
from manyhands.scripts.job.project import JOBS, OWN_PREFIX
from manyhands.scripts.launch.progress import SavedProgress
from manyhands.scripts.ssh.mirror import name_for
from manyhands.utils.errors import BusyError, UserError
from manyhands.utils.files.locks import locked


class JobRecord(ExitStack):
    """A ``with`` block reads the record of the job in this folder that has the same ``script`` and arguments.

    It raises UserError if that job still runs, unless this one ``may_be_twin``. Such a twin has no record on the disk.
    """

    def __init__(self, script: Sequence[str], *, may_be_twin: bool) -> None:
        super().__init__()
        digest = sha256(ascii(list(script)).encode()).hexdigest()[:8]
        self.folder = Path.home() / JOBS / f"{OWN_PREFIX}{name_for(Path.cwd())}-{digest}"
        self._may_be_twin = may_be_twin
        self._log: CheckpointLog | None = None
        self.progress = SavedProgress()
        self.leader = ""
        """the destination of the host on which rank 0 has last run; empty if the script has never started"""
        self.holders: set[str] = set()
        """the destinations of the hosts that alone have a shard of a checkpoint"""

    def __enter__(self) -> "JobRecord":
        try:
            self.folder.mkdir(0o700, parents=True, exist_ok=True)
            self.callback(self._remove_if_empty)
            self.enter_context(locked(self.folder))
        except BusyError:
            if not self._may_be_twin:
                raise UserError(
                    "this job already runs in this folder, and both would write the same files: stop that one, or add "
                    "--skip-checks"
                ) from None
        except OSError as error:
            raise UserError(f"cannot keep a record in ~/{JOBS} ({error.strerror}): check that folder") from None
        else:
            log = CheckpointLog(self.folder)
            for use in log.take_new():
                self.note(use)
            self._log = log
            self.progress.begin_attempt()
        return self

    def note(self, use: FileUse) -> None:
        """Any thread may call this."""
        if use.action == "began":
            self.leader = use.path
        elif use.action == "sharded":
            self.holders = self.holders | {use.path}
        elif use.action == "fetched":
            self.holders = self.holders - {use.path}
        self.progress.note(use)
        if self._log and use.action not in ("started", "loaded", "forgot"):
            self._log.add(use)

    def forget_deleted_checkpoints(self) -> None:
        """`clear` the record if the user has deleted or renamed its checkpoints, to begin anew."""
        paths = self.progress.checkpoints
        if paths and not any(_is_there(path, self.progress.first_step) for path in reversed(paths)):
            self.clear()

    def clear(self) -> None:
        """Forget the job, because it has finished, or the user has deleted its checkpoints."""
        self.progress, self.leader, self.holders = SavedProgress(), "", set()
        if self._log:
            self._log.clear()

    def _remove_if_empty(self) -> None:
        with suppress(OSError):
            self.folder.rmdir()


def _is_there(checkpoint: str, since: float) -> bool:
    """A script may have replaced a checkpoint by one with a higher number, after the record's last entry."""
    with_any_numbers = re.sub(r"\d+", r"\\d+", re.escape(checkpoint))
    similar = glob.iglob(re.sub(r"\d+", "*", glob.escape(checkpoint)))
    return os.path.exists(checkpoint) or any(
        re.fullmatch(with_any_numbers, path) and os.lstat(path).st_mtime > since for path in similar
    )
