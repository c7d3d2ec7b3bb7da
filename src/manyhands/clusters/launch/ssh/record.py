"""What a new supervisor needs to go on with a job. It stays on the user's machine until the job has finished."""

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

from manyhands.clusters.launch.checkpoint_log import CheckpointLog, FileUse
from manyhands.clusters.launch.progress import SavedProgress
from manyhands.clusters.launch.project import JOBS, OWN_PREFIX
from manyhands.clusters.launch.ssh.mirror import name_for
from manyhands.utils.errors import BusyError, UserError
from manyhands.utils.system.locks import locked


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
            self.progress.begin_attempt()  # the user may have changed the script since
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
        if self._log and use.action != "loaded":
            with suppress(OSError):  # a full disk must not end the job
                self._log.add(use)

    def clear(self) -> None:
        """Forget the job, because it has finished, or the user has deleted its checkpoints."""
        self.progress, self.leader, self.holders = SavedProgress(), "", set()
        if self._log:
            self._log.clear()

    def _remove_if_empty(self) -> None:
        with suppress(OSError):
            self.folder.rmdir()
