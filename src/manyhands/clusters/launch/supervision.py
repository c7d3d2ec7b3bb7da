"""What a ``launch`` that ``--ssh`` has started knows of its supervisor, and what it tells it. This imports no torch."""

import json
import os
import time
from contextlib import suppress
from math import inf
from typing import NamedTuple

from manyhands.utils.errors import RunError
from manyhands.utils.system import signals
from manyhands.utils.system.threads import in_background

VARIABLE = "MANYHANDS_SUPERVISION"


class TimedFailure(RunError):
    """A failure that has begun before it was noticed. Of several hosts' failures, the earliest counts as the cause."""

    def __init__(self, message: str, moment: float) -> None:
        super().__init__(message)
        self.moment = moment
        """as of `time.time`"""


class EndedElsewhere(TimedFailure):
    """Another host has ended the job."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, inf)


class Supervision(NamedTuple):
    """One host's part in a supervised job."""

    name: str
    """by which the user knows the host"""
    place: int
    """in the order of the ranks"""
    pipe: int
    """the file descriptor of a socket that leads to the keeper, and so to the supervisor"""
    scratch: str
    """a folder for temporary files, which the keeper removes even if it must kill this process"""

    @classmethod
    def claim(cls) -> "Supervision | None":
        """Return it if a keeper has started this process. The script does not inherit it."""
        if text := os.environ.pop(VARIABLE, ""):
            return cls(*json.loads(text))
        return None

    def end_with_keeper(self) -> None:
        """Let this process get SIGTERM if its keeper is killed. Nobody else could stop it then."""

        def watch() -> None:
            with suppress(OSError):
                os.read(self.pipe, 1)
            signals.raise_termination()

        in_background(watch)

    def tell_store(self, address: str, port: int) -> None:
        self._tell("store", [address, port])

    def tell_failure(self, error: Exception) -> None:
        """Send the message and its age in seconds, which does not depend on this host's clock."""
        age = time.time() - error.moment if isinstance(error, TimedFailure) else 0.0
        self._tell("failed", [str(error), age])

    def _tell(self, kind: str, content: object) -> None:
        with suppress(OSError):  # the keeper is gone
            os.write(self.pipe, json.dumps([kind, content]).encode() + b"\n")
