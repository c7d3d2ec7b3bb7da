"""The files that your code and your Datasets read in a run. Its folder lists them in ``inputs.jsonl``.

Python's audit event ``open`` shows most of them. A library in C, such as OpenCV or HDF5, opens files unseen. So a file
also counts if your code or its objects name it, or if it is in a folder that a Dataset names. A Python file counts if
your code loads it without an import statement, because no digest has it then.

All processes of a run append to the list while it trains. At its end, it marks the files that it has written, and
adds a digest of the others' content.
"""

import dis
import hashlib
import json
import os
import re
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, get_args

from manyhands.runs.folder import INPUTS, RunFolder, disk_errors
from manyhands.runs.format import Evidence, InputRecord
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.files.files import is_of_system
from manyhands.utils.user_code.own_code import is_installed, is_yours

MOST_BYTES = 2**31
"""of a run's files that get a digest, the smallest first. For the others, a new time counts as a change"""
MOST_LISTED = 200_000
"""files of a folder that a Dataset names"""
_CODE = (".py", ".pyc", ".ipynb")
_TEXTS = (*_CODE, ".txt", ".md", ".log", ".json", ".yaml", ".html")
"""Python opens these, so they are seen if they are read"""
_FILE_NAME = re.compile(r"\S+\.[a-z]\w*")
_MACHINERY = ("linecache", "torch._dynamo", "torch._inductor", "triton")
_WRITING = os.O_WRONLY | os.O_TRUNC | os.O_APPEND
"""flags of ``open``. A file that is opened with ``r+``, as NumPy maps it by default, counts as read"""

_watches: list["_Watch"] = []
_read_by: dict[int, tuple[CodeType, dict[str, InputRecord]]] = {}
"""what each function of yours has read in this process. It may keep that in a cache, for later runs"""


def portable(text: str) -> str:
    """Return a path in the current folder as a relative one, so that a project can move. Other texts stay."""
    if os.path.isabs(text) and (text + os.sep).startswith(here := os.path.join(os.getcwd(), "")):
        return text[len(here) :] or os.curdir
    return text


def stamp_of(path: str) -> list[int]:
    """Return the size and the time of a file; nothing if there is no such file."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return [status.st_size, status.st_mtime_ns]
    return []


# ---- before and during a run


def expected(texts: Iterable[str], of_datasets: Iterable[str], functions: list[CodeType]) -> list[InputRecord]:
    """Return the files that a run may read unseen: those that its texts name, and that its functions have read."""
    earlier = [row for code in functions if id(code) in _read_by for row in _read_by[id(code)][1].values()]
    asks = any(not {"exists", "isfile", "is_file"}.isdisjoint(code.co_names) for code in functions)
    rows = [_row(text, "named") for text in texts if stamp_of(text) or (asks and _FILE_NAME.fullmatch(text))]
    folders = set()
    for text in of_datasets:
        if stamp_of(text):
            rows.append(_row(text, "listed"))
        else:  # it may be the start of the files' names
            folders.add(text if os.path.isdir(text) else os.path.dirname(text))
    for folder in filter(os.path.isdir, folders):
        if not Path.cwd().is_relative_to(Path(folder).resolve()):
            rows += [_row(file, "listed") for file in islice(_files_in(folder), MOST_LISTED)]
    rows = [row for row in rows if not row["path"].endswith(_CODE) and _may_be_input(os.path.abspath(row["path"]))]
    return [*(row for row in earlier if os.path.exists(row["path"])), *rows]


def _files_in(top: str) -> Iterator[str]:
    for folder, inner, names in os.walk(top):
        is_ours = not {"run.json", "study.json", "advice.json"}.isdisjoint(names)
        inner[:] = [name for name in inner if not (is_ours or name.startswith("."))]
        yield from (os.path.join(folder, name) for name in names if not (is_ours or name.endswith(_TEXTS)))


def _may_be_input(path: str) -> bool:
    return not (is_of_system(path) or path.endswith(".pyc") or is_installed(Path(path).parent))


def _row(path: str, evidence: Evidence) -> InputRecord:
    return InputRecord(path=portable(os.path.abspath(path)), stamp=stamp_of(path), evidence=evidence)


class _Watch:
    """Appends each file to the list of a run, once."""

    def __init__(self, folder: RunFolder) -> None:
        self.folder, self.start = os.path.join(os.path.abspath(folder.path), ""), time.time_ns()
        self._list = os.open(folder.path / INPUTS, os.O_WRONLY | os.O_APPEND)
        self._noted: set[tuple[str, str]] = set()

    def note(self, row: InputRecord) -> None:
        if (key := (row["path"], row["evidence"])) not in self._noted:
            self._noted.add(key)
            os.write(self._list, (json.dumps(row) + "\n").encode())

    def has_made(self, path: str, stamp: list[int]) -> bool:
        """Whether a file is of this run. ``torch.save`` writes unseen."""
        return path.startswith(self.folder) or bool(stamp and self.start <= stamp[1] <= time.time_ns())

    def close(self) -> None:
        os.close(self._list)


@contextmanager
def listing(folder: RunFolder, rows: Iterable[InputRecord]) -> Iterator[None]:
    """Keep the list of a run that trains in this block. It begins with the ``rows`` that are `expected`."""
    _write(folder, [*_read(folder), *rows])
    with disk_errors(folder.path):
        (folder.path / INPUTS).touch()
    try:
        with watching(folder):
            yield
    finally:
        _settle(folder)


@contextmanager
def watching(folder: RunFolder) -> Iterator[None]:
    """In this block, add what this process and its forks open for your code to the list of a run, if it has one."""
    if not (folder.path / INPUTS).exists():
        yield
        return
    listen()
    _watches.append(watch := _Watch(folder))
    try:
        yield
    finally:
        _watches.remove(watch)
        watch.close()


@cache
def listen() -> None:
    """From now on, note what your functions read. Python cannot remove the hook again."""
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "exec" and (file := getattr(arguments[0], "co_filename", "")).endswith(".py"):
        reader, flags = _may_be_input(file) and _reader(imports=True), os.O_RDONLY
    elif event == "open" and not isinstance(file := arguments[0], int):
        reader, flags = _reader(), arguments[2]
    else:
        return
    if not reader or (event == "exec" and reader.f_code.co_code[reader.f_lasti] == dis.opmap["IMPORT_NAME"]):
        return
    with suppress(OSError):  # the caller's own open must not fail because of this
        path = os.path.abspath(os.fsdecode(file))
        if not _may_be_input(path) or os.path.isdir(path):
            return
        writes = bool(flags & _WRITING)
        row = _row(path, "written" if writes else "read")
        if not writes and any(watch.has_made(path, row["stamp"]) for watch in _watches):
            return
        for watch in _watches:
            watch.note(row)
        if not writes and is_yours(str(reader.f_globals.get("__name__"))):
            _, rows = _read_by.setdefault(id(reader.f_code), (reader.f_code, {}))
            rows[path] = row | {"evidence": "earlier"}


def _reader(*, imports: bool = False) -> FrameType | None:
    """Return the function of yours that opens a file for a call of manyhands, or else the one that reads a Dataset."""
    own = None
    for frame, _ in walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if own and module.startswith("manyhands."):
            return own
        if module == "manyhands.tasks.samples.sources":
            return frame
        if not own and (module.startswith(_MACHINERY) or module == "manyhands.trainer.trainer"):
            return None
        if not (own or imports) and module.startswith("importlib"):
            return None
        if not own and is_yours(module) and not (imports and frame.f_code.co_name == "<module>"):
            own = frame
    return own if _watches and own and own.f_code.co_name != "<module>" else None  # in a thread of your own


# ---- afterwards


def _settle(folder: RunFolder) -> None:
    """Complete the list of a run that has ended. If that fails, the list still shows every change."""
    with suppress(UserError, RunError):
        rows, left = _read(folder), MOST_BYTES
        for row in sorted(rows, key=lambda row: row["stamp"]):
            if row["evidence"] == "written" or "content" in row:
                continue
            is_same = (stamp := stamp_of(row["path"])) == row["stamp"]
            if not is_same and (row["evidence"] == "named" or not row["stamp"]):
                row["evidence"] = "written"
            elif is_same and stamp and (left := left - stamp[0]) >= 0:
                row["content"] = _content_of(row["path"], *stamp)
        _write(folder, rows)


def accept(folder: RunFolder, rows: Iterable[InputRecord]) -> None:
    """Let the files as they are now count as those of a run, together with the `expected` ones."""
    with suppress(UserError):  # a damaged list begins anew
        rows = [*_read(folder), *rows]
    _write(folder, [_row(row["path"], row["evidence"]) for row in rows])
    _settle(folder)


def inputs_of(folder: RunFolder) -> list[InputRecord]:
    return [row for row in _read(folder) if row["evidence"] != "written"]


def changed_file(folder: RunFolder) -> str:
    """Return a file of a run that is no longer as the run has found it; or nothing."""
    try:
        rows = inputs_of(folder)
    except UserError:
        return str(folder.path / INPUTS)
    for row in rows:
        if (stamp := stamp_of(row["path"])) != row["stamp"]:
            is_touched = "content" in row and stamp[:1] == row["stamp"][:1]
            if not (is_touched and _content_of(row["path"], *stamp) == row["content"]):
                return row["path"]
    return ""


def _read(folder: RunFolder) -> list[InputRecord]:
    """Return one row for each file: the first of those with the strongest evidence."""
    rows: Any = folder.read_rows(INPUTS, InputRecord)
    return _strongest(rows)


def _strongest(rows: Iterable[InputRecord]) -> list[InputRecord]:
    chosen: dict[str, InputRecord] = {}
    for row in sorted(rows, key=lambda row: get_args(Evidence).index(row["evidence"])):
        chosen.setdefault(row["path"], row)
    return list(chosen.values())


def _write(folder: RunFolder, rows: Iterable[InputRecord]) -> None:
    if lines := [(json.dumps(row) + "\n").encode() for row in _strongest(rows)]:
        folder.write_bytes(INPUTS, lines)
    elif (folder.path / INPUTS).exists():
        folder.remove([folder.path / INPUTS])


@lru_cache(maxsize=2**20)
def _content_of(path: str, size: int, modified: int) -> str:
    with suppress(OSError), open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:16]
    return f"unreadable at {modified}"
