"""A contender's processes, as the benchmark sees them: they train when it is their turn, and stand still otherwise."""

import os
import re
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil


class Contender:
    """Runs a command that calls `work.take_turns`."""

    def __init__(self, command: list[str], settings: Mapping[str, str]) -> None:
        self._command = command
        self._errors = tempfile.TemporaryFile("w+")  # noqa: SIM115 - `close` does it
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self._errors}
        self._process = psutil.Popen(command, env=os.environ | dict(settings), text=True, **pipes)
        self.peak = 0
        """the most bytes that `watching_memory` has seen"""

    def train(self, rounds: int) -> float:
        """The seconds that some rounds take. Afterwards all its processes stand still: Ray's are busy even if idle."""
        self._for_each(psutil.Process.resume)
        with suppress(BrokenPipeError):
            print(rounds, file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            if line.startswith("SECONDS "):
                self._for_each(psutil.Process.suspend)
                return float(line.removeprefix("SECONDS "))
        self._errors.seek(0)
        raise SystemExit(f"{' '.join(self._command)} has failed:\n{self._errors.read()[-4000:]}")

    @contextmanager
    def watching_memory(self) -> Iterator[None]:
        """Update `peak` in a thread. That takes processor time, so times within the block are too long."""
        done = threading.Event()

        def watch() -> None:
            while not done.wait(0.1):
                self.peak = max(self.peak, sum(map(own_memory, self._family())))

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
        finally:
            done.set()
            watcher.join()

    def close(self) -> None:
        """Let it end, and kill what is left."""
        family = self._family()
        self._for_each(psutil.Process.resume)
        with suppress(subprocess.TimeoutExpired):
            self._process.communicate(timeout=5)
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self._errors.close()

    def _family(self) -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):
            return [self._process, *self._process.children(recursive=True)]
        return []

    def _for_each(self, action: Callable[[psutil.Process], None]) -> None:
        for process in self._family():
            with suppress(psutil.NoSuchProcess):
                action(process)


def own_memory(process: psutil.Process) -> int:
    """Its bytes without mapped files, such as libraries and the data. Processes divide what they share."""
    with suppress(OSError):  # it may have ended
        sizes = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
        return 1024 * sum(map(int, re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", sizes, re.MULTILINE)))
    return 0
