"""Keeps the last line of a script's error, so that the other hosts can show it.

The script's process does this itself. A pipe to the agent would take the terminal away from its progress bars.
"""

import atexit
import json
import sys
import time
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from manyhands.utils.errors import RunError, UserError
from manyhands.utils.processes.signals import TERMINATION

LONGEST = 400
"""characters"""


class LastWords(NamedTuple):
    moment: float
    line: str


def record(folder: str, rank: int) -> None:
    """At the exit, write down the uncaught exception, or else the last line on standard error, as of argparse."""
    if sys.stderr is None:
        return
    write, tail, moment = sys.stderr.write, "", 0.0

    def write_and_remember(text: str) -> int:
        nonlocal tail, moment
        written = write(text)
        if not text.startswith("manyhands: ") or text.startswith("manyhands: error"):
            tail, moment = (tail + text)[-4 * LONGEST :], time.time()
        return written

    def save() -> None:
        error = getattr(sys, "last_value", None)
        line = _line_of(error) if error else _last_line(tail)
        with suppress(OSError):  # the agent has ended
            _file(folder, rank).write_text(json.dumps([moment or time.time(), line[:LONGEST]]), encoding="ascii")

    vars(sys.stderr)["write"] = write_and_remember
    _file(folder, rank).unlink(missing_ok=True)
    atexit.register(save)


def read(folder: Path, rank: int, exit_code: int) -> LastWords:
    """A rank that has crashed counts as the first that has failed, and one that the agent has ended as the last."""
    if exit_code in (-TERMINATION, 128 + TERMINATION):
        return LastWords(inf, "")
    try:
        return LastWords(*json.loads(_file(folder, rank).read_bytes()))
    except OSError, ValueError:
        return LastWords(0.0 if exit_code < 0 else time.time(), "")


def _file(folder: Path | str, rank: int) -> Path:
    return Path(folder, f"last-words-{rank}")


def _line_of(error: BaseException) -> str:
    message = str(error).strip()
    is_from_child = "Traceback (most recent call last)" in message
    if is_from_child or isinstance(error, UserError | RunError):
        return _last_line(message)
    return ": ".join(filter(None, [type(error).__name__, " ".join(message.split())]))


def _last_line(text: str) -> str:
    return (text.strip().splitlines() or [""])[-1]
