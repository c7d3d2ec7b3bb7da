"""``manyhands examples``: copies the guides' programs and data, the starting files, and the notebooks."""

import json
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

DESCRIPTION = """Copy the guides' examples, the exercises' starting files and the notebooks into the folder examples.

A file that is there already stays as it is. To get the original again, delete the file and repeat the command."""

PACKAGE = Path(__file__).parents[1]
SOURCES = {"examples": Path(), "notebooks": Path("notebooks")}
"""folders of the package or else of the repository, and where their copies go"""


@dataclass(frozen=True, kw_only=True)
class Examples:
    """The options of ``manyhands examples``."""

    examples = ("manyhands examples",)

    out: Path = Path("examples")
    """the folder for the copies"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and the folder"""


def run(argv: Sequence[str]) -> int:
    options = parse(Examples, argv, "manyhands examples", DESCRIPTION)
    copied, kept = _copy_missing(options.out)
    if options.json:
        print(json.dumps({"folder": str(options.out), "copied": copied, "kept": kept}))
    elif options.quiet:
        print(options.out)
    else:
        summary = f"Copied {len(copied)} of {len(copied) + len(kept)} examples to {options.out}."
        if kept:
            summary += " The others were there already, and stay as they are."
        print(terminal.wrapped(summary))
    return 0


def _copy_missing(folder: Path) -> tuple[list[str], list[str]]:
    """Copy each example that the ``folder`` lacks. Return the names of these, and the names of the others."""
    copied, kept = [], []
    try:
        for example, name in _originals():
            if (folder / name).exists():
                kept.append(name.as_posix())
            else:
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(example, folder / name)
                copied.append(name.as_posix())
    except OSError as error:
        raise UserError(f"cannot copy the examples to {folder}: {error.strerror}; choose another --out") from None
    return copied, kept


def _originals() -> Iterator[tuple[Path, Path]]:
    """Yield each file with the name of its copy. Caches, and the folders that runs have left, are no examples."""
    for name, place in SOURCES.items():
        source = PACKAGE / name if (PACKAGE / name).is_dir() else PACKAGE.parents[1] / name
        files = *source.glob("*"), *source.glob("exercises/*.py"), *source.glob("jupyter/*.ipynb")
        for file in sorted(filter(Path.is_file, files)):
            yield file, place / file.relative_to(source)
