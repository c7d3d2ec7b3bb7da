"""What a ``launch`` that ``--ssh`` has started knows of its supervisor, and what it tells it. This imports no torch."""

import json
import os
import threading
import time
from contextlib import suppress
from enum import StrEnum
from math import inf
from pathlib import Path
from typing import NamedTuple

from manyhands.scripts.job.checkpoint_log import FileUse
from manyhands.scripts.job.place import ScriptStopped
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.processes import signals
from manyhands.utils.processes.threads import in_background

VARIABLE = "MANYHANDS_SUPERVISION"
STABLE = 600
"""seconds after which a running script has shown that its earlier failures were accidents"""
_telling = threading.Lock()
others_have_ended = threading.Event()
"""set on the first host, which then need not keep its store for a host that is lost"""


class Cause(StrEnum):
    """Why an attempt has ended."""

    FINISHED = "finished"
    LOST = "lost"
    """a machine, or the way to it"""
    KILLED = "killed"
    """a rank, by a signal"""
    FAILED = "failed"
    """the script has ended with an error of its own"""
    REFUSED = "refused"
    """a host cannot take part"""
    STOPPED = "stopped"
    """one of our checks has stopped the script, and would do so again"""
    GROWING = "growing"
    """the supervisor has stopped the script, to take in more machines"""


SAY_HOW = "Say how it resumes with --restart-with; an empty --restart-with= restarts it as it is"


class Caution(StrEnum):
    """How far a start of the script is trusted with the checkpoints of earlier ones."""

    NONE = "none"
    TRUSTS = "trusts"
    """copies are kept if the disk has room. The user has said how the script resumes, or it has not trained yet"""
    KEEPS_COPIES = "keeps copies"
    MUST_RESUME = "must resume"
    """copies are kept too, and the script is stopped before it trains from its beginning"""


class TimedFailure(RunError):
    """A failure that has begun before it was noticed. Of several hosts' failures, the earliest counts as the cause."""

    def __init__(self, message: str, moment: float, cause: Cause = Cause.FAILED, last_words: str = "") -> None:
        super().__init__(message)
        self.last_words = last_words
        self.cause, self.moment = cause, moment
        """as of `time.time`"""


class EndedElsewhere(TimedFailure):
    """Another host has ended the job."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, inf, Cause.LOST)


class Role(NamedTuple):
    """One host's part in an attempt."""

    name: str
    """by which the user knows the host"""
    place: int
    """in the order of the ranks"""
    key: str
    """of the job. A command line would show it to other users"""
    is_replaceable: bool
    """whether the job could go on without one of its hosts"""
    caution: Caution
    checkpoints: list[str]
    since: float
    """these two say which files earlier starts have left; see `CheckpointWatch.begin_start`"""


class Supervision(NamedTuple):
    role: Role
    pipe: int
    """the file descriptor of a socket that leads to the keeper, and so to the supervisor"""
    scratch: str
    """a folder for temporary files, which the keeper removes even if it must kill this process"""
    tunnel_port: int
    """on this host's loopback, which leads to the first host's store; 0 on that host"""

    def save(self) -> str:
        """Return the value of the `VARIABLE`. That is the path of a file, because a role can be large."""
        file = Path(self.scratch, "supervision.json")
        file.write_text(json.dumps(self), encoding="ascii")
        return str(file)

    @classmethod
    def claim(cls) -> "Supervision | None":
        """Return it if a keeper has started this process. The script does not inherit it."""
        if not (file := os.environ.pop(VARIABLE, "")):
            return None
        fields, *rest = json.loads(Path(file).read_bytes())
        return cls(Role(*fields), *rest)

    def end_with_keeper(self) -> None:
        """Let this process get SIGTERM if its keeper is killed. Nobody else could stop it then.

        Until then, a byte from the keeper says that the `others_have_ended`.
        """

        def watch() -> None:
            with suppress(OSError):
                while os.read(self.pipe, 1):
                    others_have_ended.set()
            signals.raise_termination()

        in_background(watch)

    def tell_store(self, address: str, port: int) -> None:
        """Send this host's address in the network, and the port of its store."""
        self._tell("store", [address, port])

    def tell_start(self, processes: int) -> None:
        """Say that the script starts, with so many processes on all hosts."""
        self._tell("running", processes)

    def tell_file_use(self, use: FileUse) -> None:
        self._tell("file", use)

    def tell_failure(self, error: Exception) -> None:
        """Send the message, its cause, the last words, and its age, which does not depend on this host's clock."""
        age, cause, last_words = 0.0, Cause.FAILED, ""
        if isinstance(error, TimedFailure):
            age, cause, last_words = time.time() - error.moment, error.cause, error.last_words
        elif isinstance(error, ScriptStopped):
            age, cause = inf, Cause.STOPPED
        elif isinstance(error, UserError):
            cause = Cause.REFUSED
        self._tell("failed", [str(error), age, cause, last_words])

    def _tell(self, kind: str, content: object) -> None:
        with _telling, suppress(OSError):  # the keeper is gone
            os.write(self.pipe, json.dumps([kind, content]).encode() + b"\n")
