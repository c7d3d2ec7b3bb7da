"""Runs and studies that are started from the page, each with its own command, as in a terminal."""

import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from manyhands.report.builders.advice import ADVICE
from manyhands.report.live.form import Reading
from manyhands.report.live.stored import resuming
from manyhands.runs.folder import new_run_path
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell
from manyhands.utils.processes.processes import Background

TOLD = 4_000  # bytes at the end of a command's output that the page shows
PATIENCE = 20.0  # seconds that jobs have to end when the server stops
ERROR = "manyhands: error: "

State = Literal["starting", "running", "ended"]


@dataclass(eq=False)
class LaunchedJob:
    """A command that this server started. ``id`` is that of the run or study which it creates or resumes."""

    id: str
    words: tuple[str, ...]
    folder: Path
    process: Background
    new: bool  # whether it creates the folder
    interrupted: bool = False

    @property
    def state(self) -> State:
        if self.process.status is not None:
            return "ended"
        begun = any((self.folder / name).exists() for name in ("run.json", "study.json", ADVICE))
        return "running" if begun else "starting"

    @property
    def said(self) -> str:
        """The end of its output."""
        return self.process.last_output(TOLD).strip()

    @property
    def error(self) -> str | None:
        """Why it failed, in one line; None if it is running, has succeeded or was interrupted."""
        status = self.process.status
        if not status or self.interrupted:
            return None
        lines = [line for line in self.said.splitlines() if line.strip()]
        if errors := [line.removeprefix(ERROR) for line in lines if line.startswith(ERROR)]:
            return errors[-1]
        has_traceback = any(line.startswith("Traceback") for line in lines)
        if status == 1 and has_traceback:
            return lines[-1]
        return f"the command was killed (signal {-status})" if status < 0 else f"the command ended with status {status}"

    def to_json(self) -> Json:
        return {
            "id": self.id,
            "command": shell.join(["manyhands", *self.words]),
            "state": self.state,
            "status": self.process.status,
            "interrupted": self.interrupted,
            "error": self.error,
            "said": self.said,
        }

    def interrupt(self) -> None:
        """Like Ctrl-C: the run stops and can be resumed."""
        if self.process.status is None:
            self.interrupted = True
            self.process.interrupt()


@dataclass(eq=False)
class Launcher:
    """Starts jobs with results in ``root``, and remembers the last one for each run or study."""

    root: Path
    jobs: dict[str, LaunchedJob] = field(default_factory=dict)
    _resuming: threading.Lock = field(default_factory=threading.Lock)

    def all_jobs(self) -> list[LaunchedJob]:
        """The jobs in a new list, because another thread may start one while the caller goes through them."""
        return list(self.jobs.values())

    def start(self, reading: Reading) -> LaunchedJob:
        """Run the command of a form that has no errors, with a new folder for its results."""
        assert not reading.errors
        folder = new_run_path(self.root, reading.name)
        try:
            folder.mkdir(parents=True)  # reserves the name
        except OSError as error:
            raise UserError(f"cannot write to {self.root} ({error.strerror})") from None
        return self._run(folder, [*reading.words, "--out", str(folder)], new=True)

    def resume(self, folder: Path) -> LaunchedJob:
        """Continue a stopped run, or run the command of a study again.

        Raises UserError if it is already running, or if `resuming` has no command for it.
        """
        id_ = self._id(folder)
        with self._resuming:
            if self.under_way(id_):
                raise UserError(f"{id_} is already running")
            return self._run(folder, resuming(folder), new=False)

    def stop(self, id_: str) -> None:
        """Interrupt the job of a run or of its study. Raises UserError if this server did not start it."""
        job = self.under_way(id_)
        if job is None:
            raise UserError(f"{id_} was not started here: stop it in the terminal that started it")
        job.interrupt()

    def under_way(self, id_: str) -> LaunchedJob | None:
        """The running job of a run or study, or of the study that a run belongs to."""
        names = [id_, *(parent.as_posix() for parent in Path(id_).parents)]
        jobs = [self.jobs[name] for name in names if name in self.jobs]
        return next((job for job in jobs if job.state != "ended"), None)

    def stop_all(self) -> list[LaunchedJob]:
        """Interrupt all running jobs, wait for them, and kill those that do not end."""
        left = [job for job in self.all_jobs() if job.state != "ended"]
        for job in left:
            job.interrupt()
        deadline = time.monotonic() + PATIENCE
        for job in left:
            job.process.finish(max(0.0, deadline - time.monotonic()))
        return left

    def tidy(self) -> None:
        """Remove the folders of jobs that wrote nothing."""
        for job in self.all_jobs():
            if job.new and job.state == "ended":
                with suppress(OSError):
                    job.folder.rmdir()  # only if it is empty

    def _id(self, folder: Path) -> str:
        return folder.relative_to(self.root).as_posix()

    def _run(self, folder: Path, words: Sequence[str], *, new: bool) -> LaunchedJob:
        process = Background([sys.executable, "-m", "manyhands", *words])
        id_ = self._id(folder)
        self.jobs[id_] = LaunchedJob(id=id_, words=tuple(words), folder=folder, process=process, new=new)
        return self.jobs[id_]
