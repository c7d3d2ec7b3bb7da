"""The commands that reports and the live page show, for copying.

They are never taken from a folder as they are: a stranger may have written it. Every word is quoted, and none of these
commands runs code from files.
"""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from manyhands.utils.processes import shell


def repeating(record: Mapping[str, Any], folder: Path) -> str:
    """The command that repeats a run, from its ``run.json``; empty if its code was typed into a notebook."""
    return shell.join(["manyhands", "train", "--from", str(folder)]) if record.get("command") else ""


def quoted(record: Mapping[str, Any]) -> str:
    """The command that a study or benchmark names as its own; empty if it might do anything else."""
    return shell.join(harmless_words(record))


def harmless_words(record: Mapping[str, Any]) -> list[str]:
    """The words of the `quoted` command."""
    try:
        words = shlex.split(str(record.get("command") or ""))
    except ValueError:
        return []
    harmless = words[:1] == ["manyhands"] and not any(word == "--trust" or ".py" in word for word in words)
    return words if harmless else []
