"""Tells whether a rank is in the middle of a save, whichever library writes the file. This imports no torch."""

import json
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from manyhands.scripts.launch.progress import is_report
from manyhands.utils.processes.processes import writable_files

QUIET, NAP = 0.1, 0.01
"""seconds without an open file after which no further file of a checkpoint is expected, and between two looks"""


def note_lasting_files(folder: str) -> None:
    """In a rank, at the end of a step: the files that are open now are logs or databases. ``folder``: the agent's."""
    with suppress(OSError):  # the agent is gone
        paths = json.dumps(list(writable_files(os.getpid())))
        Path(folder, f"lasting.{os.getpid()}").write_text(paths, encoding="utf-8")


def wait_for_saves(folder: Path, ranks: Iterable[int], seconds: float, say: Callable[[str], None]) -> None:
    """In the agent: return when no rank saves, or after so many ``seconds``. ``ranks``: the numbers of processes."""
    lasting: dict[int, list[str] | None] = dict.fromkeys(ranks)
    for file in folder.glob("lasting.*"):
        with suppress(ValueError):  # it is just being written
            lasting[int(file.suffix[1:])] = json.loads(file.read_bytes())

    def is_saving() -> bool:
        return any(_is_saving(pid, paths) for pid, paths in lasting.items())

    if not is_saving():
        return
    say("waiting until this host's script has finished its save")
    began = last_seen = time.monotonic()
    while time.monotonic() < min(began + seconds, last_seen + QUIET):
        time.sleep(NAP)
        if is_saving():
            last_seen = time.monotonic()


def _is_saving(pid: int, lasting: list[str] | None) -> bool:
    """``lasting``: None before the first step. Until then, a file that is also open for reading is a database."""
    for path, is_readable in writable_files(pid).items():
        is_lasting = is_readable if lasting is None else path in lasting
        if not (is_lasting or is_report(path) or os.path.basename(path).startswith(".")):
            return True
    return False
