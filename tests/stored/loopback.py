"""The sites of ``own_tasks.py`` as programs on this machine. Paths are relative to the current folder."""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from manyhands.cli.main import main

OWN_TASKS = "own_tasks.py"
SITES = ("north", "south")


@contextmanager
def started(*arguments: str, python: Sequence[str] = (sys.executable,)) -> Iterator["subprocess.Popen[bytes]"]:
    """A command of manyhands, which is killed if it still runs after the block."""
    with subprocess.Popen([*python, "-m", "manyhands", *arguments]) as program:
        try:
            yield program
        finally:
            program.kill()


@contextmanager
def joined(
    folder: Path, port: int, python: Sequence[str] = (sys.executable,)
) -> Iterator[list["subprocess.Popen[bytes]"]]:
    """Invite the sites and start them. Each has its state in ``folder``, under its name."""
    assert not main(["invite", *SITES, "--host", "127.0.0.1", "--port", str(port), "--quiet"])
    with ExitStack() as programs:
        yield [
            programs.enter_context(
                started(
                    "join",
                    f"{name}.invite",
                    "--task",
                    f"{OWN_TASKS}:{name}",
                    "--state",
                    str(folder / name),
                    python=python,
                )
            )
            for name in SITES
        ]
