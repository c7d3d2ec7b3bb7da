"""Tells what has happened to a job: at once, in a file, and in a summary at the end."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.project import JOBS
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.mirror import name_for
from manyhands.utils.processes import shell
from manyhands.utils.terminal import terminal

MOST_SUMMED_UP = 20
"""attempts. The file has all."""


def names_of(hosts: Sequence[SshHost], most: int = 8) -> str:
    return name_some([host.name for host in hosts], most)


class Journal:
    """Each line is added to the file as it happens, so that it outlasts a crash. All jobs of a folder share a file."""

    def __init__(self, command: Sequence[str], say: Callable[[str], None]) -> None:
        self._say = say
        self._file = Path.home() / JOBS / f"{name_for(Path.cwd())}.log"
        self._has_file = False
        self._attempts: list[str] = []
        self._warnings: set[str] = set()
        self._running = ""
        """the start of the summary's line for the attempt that has begun"""
        self.write(f"in {Path.cwd()}: {shell.join(command)}")

    def write(self, line: str) -> None:
        """Add a line to the file only. A job does not depend on that."""
        with suppress(OSError):
            self._file.parent.mkdir(exist_ok=True)
            self._file.touch(0o600)  # the command may have secrets
            with self._file.open("a", encoding="utf-8", errors="replace") as file:
                file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {line}\n")
            self._has_file = True

    def say(self, line: str) -> None:
        self.write(line)
        self._say(line)

    def warn(self, line: str) -> None:
        self.write(f"warning: {line}")
        terminal.warn([line], always=True)

    def warn_once(self, line: str) -> None:
        if line not in self._warnings:
            self._warnings.add(line)
            self.warn(line)

    def begin_attempt(self, number: int, hosts: Sequence[SshHost], spares: Sequence[SshHost]) -> None:
        line = f"attempt {number} runs on {names_of(hosts, len(hosts))}"
        if spares:
            line += f"; spare: {names_of(spares)}"
        if number > 1 or spares:
            self.say(line)
        else:
            self.write(line)
        self._running = f"{number}. {time.strftime('%a %H:%M')} to {{}} on {names_of(hosts)}"

    def end_attempt(self, reason: str) -> None:
        """Do nothing unless an attempt has begun."""
        if self._running:
            self.write(f"the attempt has ended: {reason}")
            self._attempts.append(f"{self._running.format(time.strftime('%H:%M'))}: {reason}")
            self._running = ""

    def sum_up(self, outcome: str, *, is_eventful: bool) -> None:
        """Print a line for each attempt, if there were several or the job ``is_eventful``."""
        self.write(outcome)
        if len(self._attempts) < 2 and not is_eventful:
            return
        where = f" (also in {self._file})" if self._has_file else ""
        self._say(f"the job's attempts{where}:")
        for line in self._attempts[-MOST_SUMMED_UP:]:
            self._say(f"  {terminal.one_line(line)}")
        self._say(outcome)
