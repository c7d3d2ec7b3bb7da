"""The files that a host's ranks have saved and loaded, for their launcher to read. This imports no torch."""

import hashlib
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

Action = Literal["started", "saved", "written", "loaded", "forgot", "stepped", "managed", "began", "sharded", "fetched"]
"""
- ``started``: the agent starts the script.
- ``saved``: ``torch.save`` has ended. ``written``: the script is about to replace a file in another way.
- ``loaded``: it has opened one of its `EarlierSaves`. ``forgot``: it had to, and is stopped because it has not.
- ``stepped``: it has ended its first step, or the first one after a save.
- ``managed``: `distribute` or an integration keeps its checkpoints.
- In a supervisor's record, the path can also be a host: rank 0 ``began`` there, a rank has ``sharded`` a checkpoint
  there, or these shards were ``fetched``.
"""

SAMPLE = 2**20
"""bytes at each end of a file that make its digest. PyTorch's archives end with a checksum of each tensor."""


class FileUse(NamedTuple):
    """One entry of the log."""

    action: Action
    path: str = ""
    """without links; relative if the file is below the folder in which the script was started"""
    digest: str = ""
    step: int = 0
    """the number of steps that the process had ended"""
    moment: float = 0.0
    """of a start or a step, as of `time.time`"""

    @property
    def is_write(self) -> bool:
        return self.action in ("saved", "written")


class EarlierSaves(NamedTuple):
    """The files that earlier starts of the script have left, by their `FileUse.path`."""

    seen: list[str]
    """those that the script was seen to save"""
    candidates: list[str]
    """all from which it may resume"""
    must_load: bool = False
    """whether it must open one of these before it steps, and before it replaces one that was seen"""
    remedy: str = ""
    """what the user can do if it does not"""


def logged_path(name: str, start_folder: str) -> str:
    """Return the `FileUse.path` of a file; empty if it is a loader's data."""
    if getattr(sys.modules.get("torch.utils.data"), "get_worker_info", lambda: None)():
        return ""
    try:
        path = Path(os.path.realpath(name))
    except OSError, ValueError:  # the script's own call has the error for that
        return ""
    return str(path.relative_to(start_folder) if path.is_relative_to(start_folder) else path)


def digest_of(file: str) -> str:
    """Return a text that is equal for copies of a checkpoint. It takes no longer for a large one."""
    with open(file, "rb") as content:
        start, size = content.read(SAMPLE), content.seek(0, os.SEEK_END)
        content.seek(max(size - SAMPLE, len(start)))
        return hashlib.sha256(b"%d %b%b" % (size, start, content.read(SAMPLE))).hexdigest()[:16]


class CheckpointLog:
    """The log in an agent's ``folder``. Ranks add to it, and the launcher reads it."""

    def __init__(self, folder: Path | str) -> None:
        self._file, self._expected_file = Path(folder, "checkpoints.jsonl"), Path(folder, "expected.json")
        self._taken = 0
        """bytes"""
        self.managed_file = Path(folder, "managed")
        """`distribute` and the integrations make this file, because they need no protection"""

    @property
    def is_managed(self) -> bool:
        return self.managed_file.exists()

    @property
    def is_followed(self) -> bool:
        """Whether the launcher may restart the script, and so has called `expect`."""
        return self._expected_file.exists()

    def add(self, use: FileUse) -> None:
        """Add a line in a single write, so that the ranks' lines do not mix. A full disk must not end the job."""
        with suppress(OSError), self._file.open("ab", buffering=0) as log:
            log.write(json.dumps(use).encode() + b"\n")

    def take_new(self) -> list[FileUse]:
        """Return the entries that were added since the last call."""
        if not self._file.exists():
            return []
        with self._file.open("rb") as log:
            log.seek(self._taken)
            lines = [line for line in log if line.endswith(b"\n")]
        self._taken += sum(map(len, lines))
        uses = []
        for line in lines:
            with suppress(ValueError):  # a full disk has cut it
                uses.append(FileUse(*json.loads(line)))
        return uses

    def clear(self) -> None:
        self._file.unlink(missing_ok=True)

    def expect(self, saves: EarlierSaves) -> None:
        """Call this before the ranks run."""
        self._expected_file.write_text(json.dumps(saves), encoding="ascii")

    def expected(self) -> EarlierSaves:
        return EarlierSaves(*json.loads(self._expected_file.read_bytes())) if self.is_followed else EarlierSaves([], [])
