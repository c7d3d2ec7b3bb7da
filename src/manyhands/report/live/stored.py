"""The commands that repeat or continue what a folder has stored.

A stranger may have written the folder. So these commands run a Python file only if the user has run it before.
"""

import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from manyhands.runs.folder import RunFolder, read_record
from manyhands.runs.format import StudyRecord
from manyhands.trainer.options.specification import own_code
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell
from manyhands.utils.user_code.known_files import has_run

Arguments = dict[str, list[str]]
"""the words after each flag of a command, in the command's order"""


@dataclass(frozen=True)
class StoredCommand:
    """A subcommand with its arguments, and the ``specification`` from which it starts if it is that of a run."""

    name: str
    arguments: Arguments
    specification: Json | None = None

    @property
    def words(self) -> list[str]:
        return [self.name, *words_of(self.arguments)]


def words_of(arguments: Arguments) -> list[str]:
    return [word for flag, values in arguments.items() for word in (flag, *values)]


def files_in(words: Iterable[str]) -> list[str]:
    """Return what may be Python files in the words of a command. Text before a file counts as a part of its name."""
    return [word[: word.lower().rindex(".py") + len(".py")] for word in words if ".py" in word.lower()]


def repeating(folder: Path) -> StoredCommand:
    """Return the command that trains a run or study again; it needs an ``--out``. Raises UserError if there is none."""
    if not (folder / "run.json").exists():
        return _of_study(folder)
    record = RunFolder(folder).read_run()
    if not record.get("command"):
        raise UserError(f"{folder.name} was trained by a script or a notebook: run that again")
    return _of_run(folder, record, "--from")


def resuming(folder: Path) -> list[str]:
    """Return the words of the command that continues a run or study. Raises UserError if there is none."""
    if (folder / "run.json").exists():
        return _of_run(folder, RunFolder(folder).read_run(), "--resume").words
    return [*_of_study(folder).words, "--out", str(folder)]


def _of_run(folder: Path, record: Json, flag: str) -> StoredCommand:
    files = [name.rpartition(":")[0] for name in own_code(record)]
    arguments: Arguments = {flag: [str(folder)]} | ({"--trust": []} if files else {})
    command = StoredCommand("train", arguments, record["specification"])
    _require_known(files, folder, f"this in a terminal: {shell.join(['manyhands', *command.words])}")
    return command


def _of_study(folder: Path) -> StoredCommand:
    try:
        words = shlex.split(str(read_record(folder / "study.json", "study", StudyRecord).get("command") or ""))
    except ValueError:
        words = []
    if words[:2] != ["manyhands", "compare"] or not all(word.startswith("--") for word in words[2:3]):
        raise UserError(f"{folder.name} was not made by manyhands compare: repeat what made it")
    arguments: Arguments = {}
    for word in words[2:]:
        if word.startswith("--"):
            flag, equals, value = word.partition("=")
            values = arguments[flag.replace("_", "-")] = [value] if equals else []
        else:
            values.append(word)
    arguments.pop("--out", None)
    files = [*files_in(words_of(arguments)), *arguments.get("--from", ())]
    _require_known(files, folder, "the study’s command in a terminal")
    return StoredCommand("compare", arguments)


def _require_known(files: Iterable[str], folder: Path, what_to_run: str) -> None:
    for file in files:
        if not has_run(Path(file)):
            raise UserError(
                f"{folder.name} uses the code in {file}, which is not a file that you have run from {Path.cwd()}, or "
                f"has changed since. Read it, then run {what_to_run}"
            )
