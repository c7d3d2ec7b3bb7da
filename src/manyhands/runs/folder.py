"""The folder of a run. Readers never see half a file, and a crash never destroys a complete one."""

import contextlib
import errno
import hashlib
import json
import os
import re
import shutil
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import chain, count, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from manyhands.runs.corrections import with_corrections
from manyhands.runs.format import CheckpointRecord, HistoryRow, RunRecord
from manyhands.runs.migrations import Kind, NewerFormatError, format_of, had_no_checksum, migrated, stamped
from manyhands.utils.config.json_files import Json, check_type, parse_json, read_json, read_json_lines
from manyhands.utils.errors import BusyError, OptionName, RunError, UserError
from manyhands.utils.files import locks
from manyhands.utils.files.files import read_tensors, replacing, scratch_for, when_closed
from manyhands.utils.files.text_files import read_bytes
from manyhands.utils.machine.capacity import check_rows

if TYPE_CHECKING:
    from torch import Tensor

HISTORY = "history.jsonl"
ORDER = "order.jsonl"
EARLY = "early.jsonl"
CLIENTS = "clients.jsonl"
WORKERS = "workers.jsonl"
OPERATIONS = "operations.json"
SITES = "sites.json"
EPISODE = "episode.json"
RECOGNISED = "recognised.json"
INPUTS = "inputs.jsonl"
TUNING = "tuning"
"""the folder in a study that has the trials of its tuning"""
LEFT_OUT = ".left-out"
"""the ending of the empty file that a study puts beside a run that is no longer part of it"""
SHORTER = "shorter"
"""the folder in a run that has a folder for each length at which the run has finished before"""
TENSORS = "tensors.safetensors"
"""in the folder of a checkpoint"""
CHECKPOINTS = 2
"""how many are kept: if the newest is damaged, a run goes on from the one before"""

_BEFORE_A_CHECKPOINT = (HISTORY, EARLY, ORDER, CLIENTS, WORKERS, INPUTS, "trace.json")
"""what a run adds to its folder before its first checkpoint"""

Stage = Literal["new", "stopped", "finished"]
"""how far a run is: it begins, it can go on from a checkpoint, or nothing is left to do"""


class RunFolder:
    """The files of one run.

    JSON files are replaced atomically. ``history.jsonl``, ``order.jsonl``, ``clients.jsonl`` and ``workers.jsonl`` grow
    by whole lines. A checkpoint is a folder that gets its name when it is complete.

    While the folder is `locked`, each change raises BusyError if another command has taken it over.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._claim: locks.Claim | None = None
        """of its lock, while it is locked"""

    @classmethod
    def create(cls, path: Path, files: Mapping[str, Any]) -> "RunFolder":
        """Create a folder with these JSON files; if that fails, nothing is left behind.

        Raises UserError if the folder is not empty or not writeable, and RunError if the disk is full.
        """
        folder = cls(path)
        folder.require_empty()
        with folder.locked():
            folder.require_empty()  # another command may have been faster
            folder.fill(files)
        with disk_errors(path):
            path.mkdir(exist_ok=True)  # without files, it was deleted again
        return folder

    def require_empty(self) -> None:
        with disk_errors(self.path):
            if self.path.exists() and not all(map(locks.is_claim, os.listdir(self.path))):
                raise UserError(f"{self.path} is not empty: choose another ", OptionName("--out"))

    def fill(self, files: Mapping[str, Any]) -> None:
        """Begin with these JSON files, which get the number of the format. If that fails in a new folder, it is empty.

        If a run was killed here before its first checkpoint, its rows are deleted. Other files stay.
        """
        new = not (self.path / "run.json").exists()
        try:
            with self._changing():
                for name in _BEFORE_A_CHECKPOINT:
                    (self.path / name).unlink(missing_ok=True)
            for name, data in files.items():
                self.write_json(name, stamped(data))
        except BaseException:
            if new:
                self.clear()
            raise

    def forget_checkpoints(self) -> None:
        """Delete them, so that the run can begin again with `fill`."""
        self.remove(self.checkpoints())

    def remove(self, paths: Iterable[Path]) -> None:
        """Delete files and folders of this folder."""
        with self._changing():
            for path in paths:
                when_closed(shutil.rmtree if path.is_dir() else os.unlink, path)

    def clear(self) -> None:
        """Delete what is in the folder, ``run.json`` last: whatever a crash leaves is still known as a run."""
        with self._changing():
            for entry in sorted(self.path.iterdir(), key=lambda entry: entry.name == "run.json"):
                if entry.is_dir() and not entry.is_symlink():
                    when_closed(shutil.rmtree, entry)
                elif not locks.is_claim(entry.name):
                    when_closed(os.unlink, entry)

    def discard(self) -> None:
        """Delete the folder and everything in it, as far as possible. Only for the command that has begun it."""
        with contextlib.suppress(UserError, RunError, OSError):
            self.clear()
            self.path.rmdir()

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Make the folder if it is missing, and keep other commands out; raises BusyError if one is working on it.

        The lock ends with the process, however it ends. If the folder is new and stays empty, it is deleted again.
        """
        new = not self.path.exists()
        try:
            with contextlib.ExitStack() as stack:
                with disk_errors(self.path):
                    self._claim = stack.enter_context(locks.locked(self.path))
                    for left in self.path.glob(".*.new"):  # by an owner that was killed
                        left.unlink(missing_ok=True)
                yield
        finally:
            self._claim = None
            if new:
                with contextlib.suppress(OSError):
                    self.path.rmdir()

    def is_busy(self) -> bool:
        """Whether a command is working on the folder."""
        with disk_errors(self.path):
            return locks.is_locked(self.path)

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        """For each change of the folder. A command that stood still for long may have lost its lock."""
        with disk_errors(self.path):
            self._require_lock()
            try:
                yield
            except OSError, UserError:
                self._require_lock()  # the next owner deletes what this one had begun to write
                raise

    def _require_lock(self) -> None:
        if self._claim and self._claim.is_lost():
            raise BusyError(f"another command has taken over {self.path}, or it was deleted: this one stops")

    def is_begun(self, kind: Literal["run", "study"] = "run") -> bool:
        """Whether the folder has a run, or a study. Raises UserError if it has something else."""
        with disk_errors(self.path):
            found = [entry.name for entry in self.path.iterdir()] if self.path.exists() else []
        if f"{kind}.json" in found:
            return True
        early = (TUNING,) if kind == "study" else ()
        if all(name in early or locks.is_claim(name) or re.fullmatch(r"\..*\.(new|tmp)", name) for name in found):
            return False  # what is left of a command that was killed before it had begun
        raise UserError(
            f"{self.path} is not empty, and not the folder of a {kind}: choose another ", OptionName("--out")
        )

    def is_finished(self) -> bool:
        """Whether the folder has a run that has ended as it should."""
        try:
            return self.read_run().get("status") == "finished"
        except UserError:
            return False

    def has_diverged(self) -> bool:
        """Whether the folder has a run that would only diverge again if it were resumed."""
        return self.is_begun() and has_diverged(self.read_run())

    def shorter_runs(self) -> list[Path]:
        """The folders with the results that this run had before it grew, the longest last."""
        folders = [record.parent for record in self.path.glob(f"{SHORTER}/[0-9]*-*/run.json")]
        return sorted(folders, key=lambda folder: (len(folder.name), folder.name))

    def write_json(self, name: str, data: Any) -> None:
        self.write_bytes(name, (json.dumps(data, indent=1) + "\n").encode())

    def write_bytes(self, name: str, data: bytes | Iterable[bytes | memoryview]) -> None:
        """Replace a file atomically, also if another process does the same. Its content may come in pieces."""
        target = self.path / name
        ending = "new" if self._claim else "tmp"  # the next owner deletes only what owners have left
        with self._changing(), replacing(target, scratch_for(target, ending)) as scratch, scratch.open("wb") as file:
            file.writelines([data] if isinstance(data, bytes) else data)

    def read_json(self, name: str) -> dict[str, Any]:
        content: dict[str, Any] = read_json(self.path / name)
        return content

    def read_run(self) -> dict[str, Any]:
        """``run.json``; see `read_record`."""
        return read_record(self.path / "run.json", "run", RunRecord)

    def update_run(self, **changes: Any) -> None:
        self.write_json("run.json", self.read_run() | changes)

    def keep_warning(self, warning: str) -> bool:
        """Add a warning to ``run.json``; returns whether it is new."""
        before = self.read_run().get("warnings", [])
        if warning not in before:
            self.update_run(warnings=[*before, warning])
        return warning not in before

    def set_aside(self, path: Path) -> Path:
        """Rename a file or checkpoint that cannot be read, so that nothing replaces it; returns its new path."""
        aside = free_path(path.with_name(f"damaged-{path.name}"))
        with self._changing():
            when_closed(os.rename, path, aside)
        return aside

    def append_row(self, name: str, row: dict[str, Any]) -> None:
        """Add a line to a file of JSON lines."""
        with self._changing(), (self.path / name).open("ab") as file:
            file.write((json.dumps(row) + "\n").encode())

    def read_rows(self, name: str, kind: Any = Json) -> list[dict[str, Any]]:
        """All complete rows so far; none without the file. Raises UserError if one is damaged."""
        check_rows(self.path / name)
        return read_json_lines(self.path / name, kind) if (self.path / name).exists() else []

    def cut_rows(self, name: str, rows: int) -> None:
        """Keep the first ``rows`` rows, those written before the checkpoint from which the run resumes."""
        if (self.path / name).exists():
            with self._changing(), (self.path / name).open("r+b") as file:  # it can be larger than the memory
                file.truncate(sum(len(line) for line in islice(file, rows) if line.endswith(b"\n")))

    def read_history(self) -> list[dict[str, Any]]:
        return self.read_rows(HISTORY, HistoryRow)

    def read_last_row(self) -> dict[str, Any]:
        """The last row of the history; raises UserError if there is none."""
        if rows := self.read_history():
            return rows[-1]
        raise UserError(self.path / HISTORY, " has no row", advice=": the run has not begun, or the file is incomplete")

    def read_model(self) -> dict[str, "Tensor"]:
        """The named tensors of the final model; raises UserError if they are missing or damaged."""
        from safetensors import SafetensorError

        path = self.path / "model.safetensors"
        try:
            return read_tensors(path)
        except FileNotFoundError:
            if self.is_finished():
                require_task(self.read_run(), self.path)
                raise UserError(f"{path} is missing: train the run again with --from {self.path}") from None
            problem = f"the run has not finished; use --resume {self.path}"
            if self.has_diverged():
                problem = "the run has diverged; train it again with a smaller --lr"
            if kept := self.shorter_runs():
                problem += f", or take its earlier model in {kept[-1]}"
            raise UserError(f"{path} is missing: {problem}") from None
        except (OSError, SafetensorError) as error:
            raise UserError(f"{path} is damaged ({error}): run again") from None

    def write_checkpoint(self, data: dict[str, Any], tensors: Iterable[bytes | memoryview]) -> None:
        """Write a new checkpoint, which has ``state.json`` and ``tensors.safetensors``, and keep the one before.

        A checksum of both is in ``state.json``.
        """
        name, data = f"{data['completed']:06d}", stamped(data)
        folder, checksum = self.path / "checkpoints", zlib.crc32(_compact(data))

        def summed() -> Iterator[bytes | memoryview]:
            nonlocal checksum
            for piece in tensors:
                checksum = zlib.crc32(piece, checksum)
                yield piece

        with self._changing():
            scratch = scratch_for(folder / name, "new")
            try:
                scratch.mkdir(parents=True)
                RunFolder(scratch).write_bytes(TENSORS, summed())
                state = _compact(data | {"checksum": checksum})
                RunFolder(scratch).write_bytes("state.json", state)
                self._require_lock()  # writing can take long
                shutil.rmtree(folder / name, ignore_errors=True)
                when_closed(os.replace, scratch, folder / name)
            except BaseException:
                shutil.rmtree(scratch, ignore_errors=True)
                raise
            kept = [path.name for path in self.checkpoints() if path.name <= name][-CHECKPOINTS:]
            for other in list(folder.iterdir()):
                if other.name not in kept and re.fullmatch(r"\d+|\.\d+(\.\w+)?\.new", other.name):
                    self._require_lock()
                    _empty_on_drive(other)
                    when_closed(shutil.rmtree, other)

    def replace_state(self, checkpoint: Path, state: dict[str, Any]) -> None:
        """Give a checkpoint another ``state.json``, in the format that it has. Its tensors stay."""
        with self._changing():
            checksum = {} if had_no_checksum(state) else {"checksum": _checksum(state, checkpoint / TENSORS)}
            RunFolder(checkpoint).write_bytes("state.json", _compact(state | checksum))

    def checkpoints(self) -> list[Path]:
        """The complete checkpoints, the newest last."""
        return sorted(path for path in (self.path / "checkpoints").glob("[0-9]*") if path.name.isdecimal())

    def newest_checkpoint(self) -> tuple[str, int] | None:
        """The name of the newest checkpoint, and when it was written; None if there is none."""
        return next(((path.name, path.stat().st_mtime_ns) for path in reversed(self.checkpoints())), None)

    def read_checkpoints(self) -> Iterator[tuple[dict[str, Any], Path]]:
        """The state and file of tensors of each undamaged checkpoint, the newest first. Raises NewerFormatError."""
        for path in reversed(self.checkpoints()):
            if checkpoint := _read_checkpoint(path):
                _READ.add(path.resolve())
                yield checkpoint

    def has_progress(self) -> bool:
        """Whether the run has come as far as its first checkpoint, which follows its first row."""
        return bool(self.checkpoints()) or len(self.read_history()) > 1

    def read_last_checkpoint(self) -> tuple[dict[str, Any], Path]:
        """The newest checkpoint from which the run can go on; raises UserError if there is none."""
        rows = len(self.read_history())
        why = "its checkpoints are damaged" if self.checkpoints() else "it has no checkpoint"
        for state, tensors in self.read_checkpoints():
            if state["rows"] <= rows:
                return state, tensors
            why = f"its {HISTORY} is incomplete"
        advice = f": restore a copy, or start again with --from {self.path}"
        raise UserError(f"{self.path} cannot continue, because {why}", advice=advice)


_DRIVE = frozenset({"MyDrive", "My Drive", "Shareddrives", "Shared drives"})
"""the folders in which Google Drive appears, in Colab and on a desktop"""
_READ: set[Path] = set()
"""the checkpoints that this process may have mapped into its memory. Emptying one would end the process"""


def _empty_on_drive(checkpoint: Path) -> None:
    """Google Drive moves a deleted file to its bin, where it still fills the quota. So it gets an empty one."""
    path = checkpoint.resolve()
    if not _DRIVE.isdisjoint(path.parts) and path not in _READ:
        with suppress(OSError):
            if (path / TENSORS).stat().st_nlink == 1:  # a shorter run may share the file
                os.truncate(path / TENSORS, 0)


def _read_checkpoint(path: Path) -> tuple[dict[str, Any], Path] | None:
    """A checkpoint's state, in the format in which it is stored, and its file of tensors; None if it is damaged."""
    from safetensors import SafetensorError, safe_open

    tensors = path / TENSORS
    try:
        state = parse_json(read_bytes(path / "state.json"))  # without the limit for the size of inputs
        format_of(state, path / "state.json")
        if not tensors.is_file():
            return None
        if had_no_checksum(state):
            with safe_open(tensors, "numpy"):  # checks the header and the length
                return check_type(CheckpointRecord, state), tensors
        return (state, tensors) if state.pop("checksum", None) == _checksum(state, tensors) else None
    except NewerFormatError:
        raise
    except UserError, SafetensorError, OSError:
        return None


def read_record(file: Path, what: Kind, kind: Any) -> dict[str, Any]:
    """The main file of the folder of a run, or of ``what`` else, in today's format.

    Raises UserError if it is damaged or too new.
    """
    why = f"is not the folder of a {what}, or is incomplete"
    if what == "run" and os.path.exists(file.with_name("study.json")):
        why = "has a study. Name one of its runs, or repeat its command to continue it"
    stored = read_json(file, missing=f": {file.parent} {why}")
    record = migrated(what, stored, file) if "format" in stored else stored
    try:
        check_type(kind, record)
    except UserError as error:
        raise UserError(file, " is damaged", advice=f": {error}") from None
    return with_corrections(record) if what == "run" else record


def require_task(record: Mapping[str, Any], place: Path) -> None:
    """Raise UserError if a ``run.json`` is that of a script with its own loop."""
    if script := record.get("script"):
        raise UserError(
            f"{place} has no task and no model, because {script['file']} has trained it in its own loop: "
            "use that script, or look at the run with report or ui"
        )


def weights_file(path: Path) -> Path:
    """Return the file with the weights of ``--pretrained``, which names a file or the folder of a run."""
    return path if path.is_file() else path / "model.safetensors"


def first_weights(pretrained: str, record: Json) -> str:
    """Return where the weights of a stored run's ``--pretrained`` are now: those of a run that has grown have moved."""
    path = Path(pretrained)
    if not (pretrained and (digest := record.get("pretrained_digest"))):
        return pretrained
    run, name = (path, "") if path.is_dir() else (path.parent, path.name)
    kept = (shorter / name for shorter in RunFolder(run).shorter_runs())
    return next((str(place) for place in kept if digest_of_weights(place) == digest), pretrained)


def digest_of_weights(path: Path) -> str:
    """Return the digest of the `weights_file`; empty if it cannot be read."""
    with contextlib.suppress(OSError), weights_file(path).open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
    return ""


def has_diverged(record: Mapping[str, Any]) -> bool:
    """Whether the run of this ``run.json`` has failed because its loss or weights were no longer finite."""
    return record.get("status") == "failed" and "the training diverged" in str(record.get("error"))


def _compact(data: dict[str, Any]) -> bytes:
    return json.dumps(data, separators=(",", ":")).encode()  # it can have thousands of nodes


def _checksum(state: dict[str, Any], tensors: Path) -> int:
    checksum = zlib.crc32(_compact(state))
    with tensors.open("rb") as file:
        while piece := file.read(2**20):
            checksum = zlib.crc32(piece, checksum)
    return checksum


def new_run_path(parent: Path, name: str) -> Path:
    """A path in ``parent`` that does not exist yet: the time, the name of the run and, if necessary, a number."""
    return free_path(parent / f"{datetime.now():%Y%m%d-%H%M%S}-{name}")


def free_path(path: Path, is_free: Callable[[Path], bool] = lambda path: not path.exists()) -> Path:
    """The path itself, or else the first that is free with a number after its name."""
    numbered = (path.with_name(f"{path.name}-{number}") for number in count(2))
    return next(filter(is_free, chain([path], numbered)))


@contextlib.contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Turn errors of the file system into errors of one line for the user."""
    try:
        yield
    except OSError as error:
        refusal = f"cannot write to {path} ({error.strerror})"
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
            raise RunError(f"{refusal}: free some space or choose another folder for ", OptionName("--out")) from None
        raise UserError(f"{refusal}: choose a writeable folder for ", OptionName("--out")) from None
