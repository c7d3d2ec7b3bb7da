"""Runs commands of ``manyhands launch`` as a user would: each in its own folder, with a file ``train.py``."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import psutil

import forked
from waiting import until

FIRST = "manyhands launch --address 127.0.0.1 --port 0"
LAUNCHER = ("torch._dynamo", "manyhands.cli.launch", "manyhands.scripts.launch.host", "short_pauses")
"""what launchers and ranks find imported. No more, because a rank patches modules before others import them"""
PYTHON = """#!/bin/sh
export PYTHON_EXEC="$0"
if [ "$1" = -u ] && [ -f "$2" ] && ! grep -q torch "$2"; then exec {new} "$@"; fi
case "$3" in *.keeper) shift 2; exec {new} -P -c '
import os, runpy, sys
sys.executable = os.environ["PYTHON_EXEC"]
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)' "$@"
esac
exec {copy} "$@"
"""
"""A script without torch starts quickly anyway, and so does the keeper of ``--ssh``. They get new interpreters."""


@cache
def forking_commands() -> Path:
    """A folder whose ``python``, ``manyhands`` and ``torchrun`` fork their processes from a server."""
    (copy,) = forked.start_server([sys.executable], LAUNCHER, TORCH_CPP_LOG_LEVEL="FATAL")  # as launch imports torch
    if copy == sys.executable:
        return Path(copy).parent
    (folder := Path(copy).with_name("bin")).mkdir()
    commands = {"python": PYTHON.format(new=shlex.quote(sys.executable), copy=copy)}
    for name, module in {"manyhands": "manyhands", "torchrun": "torch.distributed.run"}.items():
        commands[name] = f'#!/bin/sh\nexec {folder}/python -P -m {module} "$@"\n'
    for name, text in commands.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return folder


class Terminal:
    """A command in a folder with a script. ``is_fresh``: all its processes are new interpreters, not copies."""

    def __init__(self, folder: Path, command: str, script: str, *, is_fresh: bool = False) -> None:
        self.folder = folder
        folder.mkdir()
        (folder / "train.py").write_text(script)
        commands = Path(sys.executable).parent if is_fresh else forking_commands()
        variables = {"PATH": f"{commands}:{os.environ['PATH']}", "CUDA_VISIBLE_DEVICES": ""}
        with (folder / "log").open("w") as log:
            self.process = psutil.Popen(
                shlex.split(command),
                cwd=folder,
                env=os.environ | variables,
                stdout=log,
                stderr=subprocess.STDOUT,
                preexec_fn=_heed_terminal,
            )

    @property
    def launcher(self) -> psutil.Process:
        return forked.program_of(self.process)

    @property
    def output(self) -> str:
        return (self.folder / "log").read_text()

    def shows(self, pattern: str, times: int = 1) -> str:
        until(lambda: len(re.findall(pattern, self.output)) >= times or self.process.poll() is not None)
        matches = re.findall(pattern, self.output)
        assert len(matches) >= times, self.output
        return matches[-1]

    @property
    def join(self) -> str:
        return self.shows(r"(manyhands launch --join .*)\n").replace("SCRIPT", "train.py")

    def allow(self, *events: str) -> None:
        for event in events:
            (self.folder / event).touch()

    def ends(self, status: int, last_line: str = "") -> None:
        until(lambda: self.process.poll() is not None)
        assert self.process.poll() == status, self.output
        assert last_line in self.output.splitlines()[-1], self.output
        assert "Traceback" not in self.output, self.output

    def processes(self) -> list[psutil.Process]:
        return forked.family_of(self.process) if self.process.poll() is None else []


def _heed_terminal() -> None:
    """Even if the tests run in the background, or under nohup."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


@contextmanager
def terminals_in(tmp_path):
    """For a fixture: yields a function that starts one."""
    terminals: list[Terminal] = []

    def start(command: str, script: str, *, is_fresh: bool = False) -> Terminal:
        terminals.append(Terminal(tmp_path / str(len(terminals)), command, script, is_fresh=is_fresh))
        return terminals[-1]

    yield start
    for terminal in terminals:
        for process in terminal.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        terminal.process.wait()
