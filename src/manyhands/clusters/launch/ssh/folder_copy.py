"""``--copy``: chooses the files of the script's folder, packs them, and writes them into a new folder on a host."""

import io
import json
import os
import shutil
import stat
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import IO, NamedTuple

from manyhands.utils.config.units import format_size
from manyhands.utils.errors import UserError
from manyhands.utils.system.files import link_if_possible

MOST_BYTES, MOST_FILES = 200_000_000, 20_000
COPIES = "manyhands-jobs"
"""the folder for all copies, in the user's home on each host"""
UNMENTIONED = {".git", ".hg", ".svn", ".ssh", "__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache"}
"""folders that nobody expects in a copy"""
GENERATED = {"runs", "wandb", "mlruns", "lightning_logs", "node_modules", ".pixi", ".tox"}
"""the usual names of folders with runs or environments"""
MARKS = ("pyvenv.cfg", "conda-meta", "history.jsonl", "study.json")
"""a folder with one of these is an environment, a run or a study"""


class Entry(NamedTuple):
    """A file, a folder or a link to a folder."""

    path: str
    mode: int
    size: int = 0
    target: str = ""
    """of a link"""


class FolderCopy:
    """The files to copy. Raises UserError if they are too many, or cannot be read.

    The copy keeps the way from the current folder to the script's, so that relative paths lead to the same files.
    ``script``: the path of a file that is copied in any case; empty for a module, which gets the current folder.
    """

    def __init__(self, script: str) -> None:
        self.folder = Path(script).parent.resolve()
        if Path.home().resolve().is_relative_to(self.folder):
            raise UserError(f"--copy would copy all of {self.folder}: move the script into a folder of its own")
        self._script = self.folder / Path(script).name
        self._root = Path(os.path.commonpath([self.folder, Path.cwd()]))
        self.working_folder = os.path.relpath(Path.cwd(), self._root)
        """relative to the copy"""
        self.script = os.path.join(os.path.relpath(self.folder), Path(script).name)
        """relative to the working folder"""
        self.left_out: list[str] = []
        self._entries: list[Entry] = []
        self.size = 0
        try:
            for entry in self._walk(self.folder, _ignored_by_git(self.folder)):
                self._entries.append(entry)
                self.size += entry.size
                if len(self._entries) > MOST_FILES:
                    break
        except OSError as error:
            raise _unreadable(error) from None
        self._check_size()

    def _walk(self, folder: Path, ignored: set[Path]) -> Iterator[Entry]:
        yield Entry(os.path.relpath(folder, self._root), stat.S_IFDIR)
        if folder != self.folder and (folder / ".git").exists():
            ignored = _ignored_by_git(folder)
        for path in sorted(folder.iterdir()):
            name = os.path.relpath(path, self._root)
            if path.name in UNMENTIONED:
                continue
            if path != self._script and (path in ignored or _is_generated(path)):
                self.left_out.append(os.path.relpath(path, self.folder))
            elif path.is_file():
                with path.open("rb") as file:
                    status = os.fstat(file.fileno())
                yield Entry(name, status.st_mode, status.st_size)
            elif path.is_symlink():
                yield Entry(name, stat.S_IFLNK, target=self._target_of(path))
            elif path.is_dir():
                yield from self._walk(path, ignored)

    def _target_of(self, link: Path) -> str:
        """A link within the folder stays within the copy. Any other leads to the same path on the host."""
        target = os.path.realpath(link)
        if Path(target).is_relative_to(self.folder):
            return os.path.relpath(target, link.parent)
        return target

    def _check_size(self) -> None:
        has_too_many = len(self._entries) > MOST_FILES
        if not has_too_many and self.size <= MOST_BYTES:
            return
        amounts = Counter[str]()
        for entry in self._entries[1:]:
            part = (self._root / entry.path).relative_to(self.folder).parts[0]
            amounts[part] += 1 if has_too_many else entry.size
        problem = f"{format_size(self.size)}, but --copy takes at most {format_size(MOST_BYTES)}"
        if has_too_many:
            problem = f"more than the {MOST_FILES:,} files that --copy takes"
        raise UserError(
            f"{self.folder} has {problem}. Its largest part is '{amounts.most_common(1)[0][0]}': list that in "
            ".gitignore or move it, and bring it to the hosts yourself if the script needs it"
        )

    def python_path(self, own_path: str) -> str:
        """Return the PYTHONPATH for the working folder of a copy. Its entries lead to the copied files."""
        copied = {self._root / entry.path for entry in self._entries}
        entries = []
        for entry in own_path.split(os.pathsep):
            path = Path(os.path.realpath(entry))
            entries.append(os.path.relpath(path) if path in copied else entry)
        return os.pathsep.join(entries)

    def pack(self) -> bytes:
        """Return all entries for `receive`. They are read once, so that all hosts get the same."""
        stream = io.BytesIO()
        for entry in self._entries:
            content = b""
            if stat.S_ISREG(entry.mode):
                try:
                    content = (self._root / entry.path).read_bytes()
                except OSError as error:
                    raise _unreadable(error) from None
            stream.write(json.dumps(entry._replace(size=len(content))).encode() + b"\n")
            stream.write(content)
        stream.write(b"null\n")
        return stream.getvalue()


def _unreadable(error: OSError) -> UserError:
    return UserError(f"--copy cannot read {error.filename} ({error.strerror}): list it in .gitignore, or move it")


def _is_generated(path: Path) -> bool:
    if not path.is_dir() or (path / "__init__.py").exists():
        return False
    return path.name in GENERATED or any((path / mark).exists() for mark in MARKS)


def _ignored_by_git(folder: Path) -> set[Path]:
    """Return the outermost files and folders that git ignores.

    If the folder is in no repository, or in one that ignores it as a whole, only its own .gitignore files count.
    """
    if not shutil.which("git"):
        if (folder / ".gitignore").exists():
            raise UserError(f"--copy needs git to read {folder / '.gitignore'}: install git")
        return set()

    def git(*words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *words], cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, check=False)

    listing = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    answer = git(*listing)
    if answer.returncode or git("check-ignore", "--quiet", str(folder)).returncode == 0:
        with TemporaryDirectory() as repository:
            git("init", "--quiet", "--bare", repository)
            answer = git("--git-dir", repository, "--work-tree", ".", *listing)
    if answer.returncode:
        reason = os.fsdecode(answer.stderr).strip()
        raise UserError(f"git cannot list what it ignores in {folder} ({reason}): mend that, or remove --copy")
    return {folder / os.fsdecode(name) for name in answer.stdout.split(b"\0") if name}


def make_new_folder(name: str) -> Path:
    """Make an empty folder for a copy, with a name that no other has had."""
    copies = Path.home() / COPIES
    copies.mkdir(exist_ok=True)
    return Path(mkdtemp(prefix=f"{name[:50]}-{time.strftime('%Y%m%d-%H%M%S')}-", dir=copies))


def receive(stream: IO[bytes], root: Path) -> None:
    """Write the result of `FolderCopy.pack` into a new folder. Raises EOFError if that breaks off."""
    while (header := stream.readline()) != b"null\n":
        if not header.endswith(b"\n"):
            raise EOFError
        entry = Entry(*json.loads(header))
        path = root / entry.path
        if stat.S_ISDIR(entry.mode):
            path.mkdir(parents=True, exist_ok=True)
        elif stat.S_ISLNK(entry.mode):
            link_if_possible(path, entry.target)
        else:
            with path.open("xb") as file:
                file.write(stream.read(entry.size))
            path.chmod(entry.mode & 0o777)
