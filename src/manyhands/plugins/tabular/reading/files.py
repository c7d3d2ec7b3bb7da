"""Which files are tables, and which of them a task means."""

import os
from collections.abc import Sequence
from pathlib import Path

from manyhands.tasks.samples.suffixes import COMPRESSIONS, PLAIN, SUFFIXES
from manyhands.utils.errors import UserError


def split_name(file: Path) -> tuple[str, str]:
    """The stem, and the suffix of the format in lower case: ``north`` and ``.csv`` for ``north.CSV.gz``."""
    inner = Path(file.stem) if file.suffix.lower() in COMPRESSIONS else file
    return inner.stem, inner.suffix.lower()


def has_suffix(file: Path) -> bool:
    """Whether a file is called like a table."""
    return split_name(file)[1] in SUFFIXES


def files_of(dataset: str, test: str | None, suffixes: Sequence[str] = PLAIN) -> list[Path]:
    """The file for training and, if there is one, that for the test; empty unless the data set consists of such files.

    ``dataset`` is a file, or a folder with files such as ``train.csv`` and ``test.csv``, with one of the ``suffixes``.
    ``test`` is a file, or the name of one in that folder.
    """
    path = Path(dataset).expanduser()
    if has_suffix(path) and not path.is_dir():
        return [path, *([Path(test).expanduser()] if test else [])]
    files = {"".join(split_name(file)).lower(): file for file in reversed(tables_in(path))}

    def named(stems: Sequence[str], suffixes: Sequence[str]) -> list[Path]:
        names = (f"{stem.lower()}{suffix}" for suffix in suffixes for stem in stems)
        return [files[name] for name in names if name in files][:1]

    for train in named(("train", "training"), suffixes):
        suffixes = [split_name(train)[1], *suffixes]
        if test and Path(test).suffix:
            return [train, Path(test).expanduser()]
        if test:
            return [train, *(named([test], suffixes) or [path / f"{test}{suffixes[0]}"])]
        return [train, *named(("test", "testing", "validation", "valid", "val"), suffixes)]
    return []


def tables_in(folder: Path) -> list[Path]:
    """The tables directly in a folder, without hidden files and the locks of Excel; empty if it is no folder."""
    try:
        found = sorted(file for file in folder.iterdir() if has_suffix(file) and file.is_file())
    except OSError, ValueError:
        return []
    return [file for file in found if not file.name.startswith((".", "~$"))]


def tables_in_subfolders(folder: Path, depth: int = 1) -> list[Path]:
    """The tables so many levels further down, but not in hidden folders or in those of runs and studies."""
    if not depth:
        return tables_in(folder)
    subfolders = sorted(filter(_may_have_data, folder.glob("*/")))
    return [file for subfolder in subfolders for file in tables_in_subfolders(subfolder, depth - 1)]


def nearest_tables(folder: Path) -> list[Path]:
    """The tables in a folder; if it has none, those one or else two levels further down."""
    return tables_in(folder) or tables_in_subfolders(folder) or tables_in_subfolders(folder, depth=2)


def _may_have_data(folder: Path) -> bool:
    has_results = any(os.path.exists(folder / record) for record in ("run.json", "study.json"))
    return not has_results and not folder.name.startswith((".", "__"))


def by_site(folder: Path) -> dict[str, Path]:
    """The tables in a folder by their stem in lower case, in ascending order. Raises UserError if two have the same."""
    found: dict[str, Path] = {}
    for file in tables_in(folder):
        if (other := found.setdefault(split_name(file)[0].lower(), file)) != file:
            raise UserError(f"{other} and {file.name} would be the same site: remove or rename one")
    return dict(sorted(found.items()))
