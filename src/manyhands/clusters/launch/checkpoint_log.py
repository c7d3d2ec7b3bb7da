"""The files that a host's ranks have saved and loaded, for their launcher to read. This imports no torch."""

import hashlib
import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

Action = Literal["saved", "written", "loaded", "sought", "stepped", "imported", "managed"]
"""
- ``saved``: ``torch.save`` has ended. ``written``: the script is about to replace a file in another way.
- ``sought``: it has looked for a file in vain, or has listed a folder, whose path then ends with a slash.
- ``stepped``: it has ended its first step, or the first one after a save.
- ``imported``: it has imported torch. ``managed``: `distribute` or an integration keeps its checkpoints.
"""

SAMPLE = 2**20
"""bytes at each end of a file that make its digest. PyTorch's archives end with a checksum of each tensor."""
NOT_RESUMED = "has started from the beginning, and was stopped before it could overwrite its checkpoint"


class FileUse(NamedTuple):
    """One entry of the log."""

    action: Action
    path: str = ""
    """without links; relative if the file is below the folder in which the script was started"""
    digest: str = ""
    step: int = 0
    """the number of steps that the process had ended"""

    @property
    def is_write(self) -> bool:
        return self.action in ("saved", "written")

    @property
    def is_at_start(self) -> bool:
        """``torch.distributed.checkpoint`` takes one empty step before it loads."""
        return self.step <= 1


def digest_of(file: str) -> str:
    """Return a text that is equal for copies of a checkpoint. It takes no longer for a large one."""
    with open(file, "rb") as content:
        start, size = content.read(SAMPLE), content.seek(0, os.SEEK_END)
        content.seek(max(size - SAMPLE, len(start)))
        return hashlib.sha256(b"%d %b%b" % (size, start, content.read(SAMPLE))).hexdigest()[:16]


def has_resumed(uses: Iterable[FileUse], saves: Collection[FileUse]) -> bool:
    """Whether a rank has begun by loading one of these earlier saves. The script may have renamed the file."""
    paths, digests = {save.path for save in saves}, {save.digest for save in saves if save.digest}
    loads = (use for use in uses if use.action == "loaded" and use.is_at_start)
    folders = tuple(path + os.sep for path in paths)  # a script may fill a folder, and then rename that
    return any(use.path in paths or use.digest in digests or use.path.startswith(folders) for use in loads)


class CheckpointLog:
    """The log in an agent's ``folder``. Ranks add to it, and the launcher reads it."""

    def __init__(self, folder: Path | str) -> None:
        self._file, self._protected_file = Path(folder, "checkpoints.jsonl"), Path(folder, "protected.json")
        self._taken = 0
        """bytes"""
        self.managed_file = Path(folder, "managed")
        """`distribute` and the integrations make this file, because they need no protection"""

    @property
    def is_managed(self) -> bool:
        return self.managed_file.exists()

    @property
    def is_followed(self) -> bool:
        """Whether the launcher may restart the script, and so has called `protect`."""
        return self._protected_file.exists()

    def add(self, use: FileUse) -> None:
        with self._file.open("ab", buffering=0) as log:  # in a single write, so that the ranks' lines do not mix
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

    def protect(self, saves: Iterable[FileUse]) -> None:
        """Stop a script that would overwrite one of these files before it has loaded any. Call this before it runs."""
        self._protected_file.write_text(json.dumps(list(saves)), encoding="ascii")

    def protected(self) -> list[FileUse]:
        try:
            return [FileUse(*fields) for fields in json.loads(self._protected_file.read_bytes())]
        except FileNotFoundError:
            return []
