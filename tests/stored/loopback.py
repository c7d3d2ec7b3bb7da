"""The sites of ``own_tasks.py`` as programs on this machine. Paths are relative to the current folder."""

import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from manyhands.cli.main import main

OWN_TASKS = "own_tasks.py"
SITES = ("north", "south")


def free_port() -> int:
    """One that no other program gets by chance, because systems choose those from 32,768 on."""
    while True:
        with suppress(OSError), socket.create_server(("127.0.0.1", 20_000 + secrets.randbelow(12_000))) as listener:
            return listener.getsockname()[1]


@contextmanager
def started(*arguments: str, python: Sequence[str] = (sys.executable,)) -> Iterator["subprocess.Popen[bytes]"]:
    """A command of manyhands, which is killed if it still runs after the block."""
    with subprocess.Popen([*python, "-m", "manyhands", *arguments]) as program:
        try:
            yield program
        finally:
            program.kill()


@contextmanager
def joined(folder: Path, python: Sequence[str] = (sys.executable,)) -> Iterator[list["subprocess.Popen[bytes]"]]:
    """Invite the sites and start them. Each has its state in ``folder``, under its name."""
    assert not main(["invite", *SITES, "--host", "127.0.0.1", "--port", str(free_port()), "--quiet"])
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
