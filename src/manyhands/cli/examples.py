"""``manyhands examples``: copies the programs and data that the guides use into the current folder."""

import json
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands.cli.flags import AsJson, parse
from manyhands.utils.errors import UserError
from manyhands.utils.system import terminal

DESCRIPTION = """Copy the examples that the guides use into the folder examples.

A file that is there already stays as it is. To get the original again, delete the file and repeat the command."""

INSTALLED = Path(__file__).parents[1] / "examples"
IN_REPOSITORY = Path(__file__).parents[3] / "examples"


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
    source = INSTALLED if INSTALLED.is_dir() else IN_REPOSITORY
    copied, kept = [], []
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for example in sorted(filter(Path.is_file, source.iterdir())):
            if (folder / example.name).exists():
                kept.append(example.name)
            else:
                shutil.copyfile(example, folder / example.name)
                copied.append(example.name)
    except OSError as error:
        raise UserError(f"cannot copy the examples to {folder}: {error.strerror}; choose another --out") from None
    return copied, kept
