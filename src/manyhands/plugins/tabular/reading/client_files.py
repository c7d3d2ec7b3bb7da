"""Finds the clients in a folder of tables, and the files on which each of them trains and tests."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from os.path import exists, realpath
from pathlib import Path

from manyhands.plugins.tabular.parts import FILLERS, part_named, without_part
from manyhands.plugins.tabular.reading.files import by_site, split_name, tables_in, tables_in_subfolders
from manyhands.tasks.samples.spelling import listed, tidy
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import tell, warn

_HELD_OUT = ("test", "validation")
"""the parts that can be the test, the better one first"""


@dataclass(frozen=True)
class _Table:
    """A file, and what its path says about it."""

    file: Path
    client: str
    part: str | None

    @classmethod
    def at(cls, file: Path, folder: Path) -> "_Table":
        stem, parent = split_name(file)[0], file.parent.name
        if file.parent == folder:  # north_test.csv
            return cls(file, without_part(stem), part_named(stem))
        if part := part_named(stem):  # north/test.csv or test/north_test.csv
            is_in_part = part_named(parent) and not without_part(parent)
            return cls(file, without_part(stem) if is_in_part else parent, part)
        return cls(file, without_part(parent) or stem, part_named(parent))  # north_test/data.csv or test/north.csv

    @property
    def key(self) -> str:
        """The same for all spellings of the client's name, such as Site 1 and site1_data."""
        words = re.findall(r"\d+|[^\d\s_.()-]+", tidy(self.client).casefold())
        return " ".join(word for word in words if word not in FILLERS)


def files_of_clients(folder: Path, test: Path | None) -> dict[str, list[Path]]:
    """By client, in ascending order: its file for training, and then any for its test.

    ``test`` is one file for all clients, or a folder with a file for each. Raises UserError if a file has no clear use.
    """
    if test and not exists(test) and exists(folder / test):
        raise UserError(f"{test} is missing: write test={folder / test}")
    tables = _tables(folder, test)
    held_out = [table for table in tables if table.part in _HELD_OUT]
    clients = _clients(folder, tables)
    if held_out and clients.keys() == {"x", "y"}:
        raise UserError(
            f"{folder} seems to have inputs and targets in separate files: join them as train.csv and test.csv"
        )
    _check_owners(held_out, list(clients.values()), has_test=test is not None)
    if test is None:
        tests = _own_tests(folder, clients, held_out)
    elif test.is_dir():
        tests = _tests_in(test, clients)
    else:
        tests = dict.fromkeys(clients, test)
    chosen = {name: [table.file] for name, table in clients.items()}
    for name, file in tests.items():
        chosen[name].append(file)
    _warn_of_unused(folder, chosen)
    _warn_of_unclear_names(clients)
    return chosen


def _tables(folder: Path, test: Path | None) -> list[_Table]:
    """The tables that ``test`` does not name. Subfolders count only if the folder itself has nothing to train on."""
    tables: list[_Table] = []
    for depth in (0, 1):
        files = tables_in_subfolders(folder, depth)
        tables += [_Table.at(file, folder) for file in files if not _is_in(file, test, folder)]
        if any(table.part not in _HELD_OUT for table in tables):
            return tables
    problem = f"{folder} has no table to train on"
    if deeper := tables_in_subfolders(folder, depth=2):
        layout = f"{folder / 'CLIENT' / 'train.csv'} and {folder / 'CLIENT' / 'test.csv'}"
        raise UserError(f"{problem}, because {deeper[0]} is nested too deeply: arrange the files as {layout}")
    if tables:
        raise UserError(f"{problem}, because names such as {tables[0].file} mean test data: rename those for training")
    raise UserError(problem)


def _is_in(file: Path, test: Path | None, folder: Path) -> bool:
    """Whether the option ``test`` names this file, or its subfolder."""
    if test is None or realpath(test) == realpath(folder):
        return False
    return realpath(test) in (realpath(file), realpath(file.parent))


def _clients(folder: Path, tables: Sequence[_Table]) -> dict[str, _Table]:
    """The table for training, by the name of its client."""
    training = [table for table in tables if table.part not in _HELD_OUT]
    if len(training) == len(tables) and training[0].file.parent == folder:  # each file is a client, by its whole name
        by_file = {table.file: table for table in tables}
        return {name: by_file[file] for name, file in by_site(folder).items() if file in by_file}
    parent, *other_parents = {table.file.parent for table in tables}
    if parent != folder and not other_parents and not part_named(parent.name):
        raise UserError(f"all tables of {folder} are in {parent}: name that folder in the task")
    clients = {}
    for key in dict.fromkeys(table.key for table in training):
        table = _best([table for table in training if table.key == key], ("train", None))
        clients[(table.client or split_name(table.file)[0]).lower()] = table
    return dict(sorted(clients.items()))


def _best(tables: Sequence[_Table], parts: Sequence[str | None]) -> _Table:
    """The table of one client whose part comes first in ``parts``. Raises UserError if there are two."""
    best, *others = sorted(tables, key=lambda table: parts.index(table.part))
    if others and others[0].part == best.part:
        use = "test" if best.part in _HELD_OUT else "training"
        raise UserError(f"{best.file} and {others[0].file} are both {use} data of one client: join them, or move one")
    return best


def _check_owners(held_out: Sequence[_Table], clients: Sequence[_Table], *, has_test: bool) -> None:
    """Raise UserError if a table for the test belongs to no client."""
    keys = {table.key for table in clients}
    if len(clients) > 1:
        keys.discard("")  # test.csv is not for data.csv alone
    orphans = [table for table in held_out if table.key not in keys]
    named = [table for table in orphans if table.key]
    if named and (has_test or len(held_out) > 1):
        names = listed(table.client or table.file.name for table in clients)
        raise UserError(f"{named[0].file} looks like test data, but of none of the clients {names}: move or rename it")
    if orphans and not has_test:
        file = min(orphans, key=lambda table: table.part != "test").file
        raise UserError(f"{file} would be a site, and be trained on: move or rename it, or add test={file}")


def _own_tests(folder: Path, clients: dict[str, _Table], held_out: Sequence[_Table]) -> dict[str, Path]:
    """The test file of each client that has one. Says what was found."""
    tests = {}
    for name, client in clients.items():
        if candidates := [table for table in held_out if table.key == client.key]:
            tests[name] = _best(candidates, _HELD_OUT).file
    if tests:
        names = listed((str(file.relative_to(folder)) for file in tests.values()), 4)
        tell(f"{folder}: the clients test on their own files: {names}.")
        if lacking := [name for name in clients if name not in tests]:
            warn([f"{folder} has no test file for {listed(lacking)}, so one in ten of their rows is for the test"])
    return tests


def _tests_in(folder: Path, clients: dict[str, _Table]) -> dict[str, Path]:
    """For each client, the file with its name in a folder of tests."""
    same_names, tests = by_site(folder), {}
    tables = [_Table.at(file, folder) for file in tables_in(folder) or tables_in_subfolders(folder)]
    for name, client in clients.items():
        if name in same_names and same_names[name] != client.file:
            tests[name] = same_names[name]
        elif candidates := [table for table in tables if table.key == client.key]:
            tests[name] = _best(candidates, (*_HELD_OUT, None, "train")).file
    if lacking := [name for name in clients if name not in tests]:
        raise UserError(f"{folder} has no table for {listed(lacking)}: give each site one, with the same name")
    return tests


def _warn_of_unused(folder: Path, chosen: dict[str, list[Path]]) -> None:
    """Name the tables that look like clients' data, but are neither trained nor tested on."""
    used = {realpath(file) for files in chosen.values() for file in files}
    direct, nested = tables_in(folder), tables_in_subfolders(folder)
    trains_on_direct = any(files[0] in direct for files in chosen.values())
    if trains_on_direct:
        nested = [file for file in nested if _Table.at(file, folder).part]
    if not (unused := [file for file in (*direct, *nested) if realpath(file) not in used]):
        return
    warning = f"{folder}: the run does not use {listed((str(file.relative_to(folder)) for file in unused), 4)}"
    if trains_on_direct and unused[-1] in nested:
        subfolder = unused[-1].parent
        if part_named(subfolder.name, only=True) not in _HELD_OUT:
            warning += f"; if the subfolders have the clients' data, move {listed(map(str, direct), 4)} elsewhere"
        elif used <= {realpath(file) for file in direct}:
            warning += f"; to test on them, write test={subfolder}"
    warn([warning])


def _warn_of_unclear_names(clients: dict[str, _Table]) -> None:
    """northtest.csv is a client, since a word can end like that."""
    for name, table in clients.items():
        match = re.fullmatch(r"(.+?)[\W_]*(test|hold[\W_]?out)", name)
        if match and any(other != name and other.startswith(match[1]) for other in clients):
            advice = "if it is test data, call each client's files NAME_train and NAME_test"
            warn([f"{table.file} is a client, and is trained on: {advice}"])
