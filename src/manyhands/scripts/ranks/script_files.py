"""``torch.save`` and ``torch.load`` in a launched script: a save is never cut, and the launcher learns of it."""

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

import torch

from manyhands.scripts.job.checkpoint_log import CheckpointLog, FileUse, digest_of, logged_path
from manyhands.scripts.job.place import Place
from manyhands.scripts.job.script_steps import StepCounter
from manyhands.scripts.launch.running_saves import note_lasting_files
from manyhands.utils.files.whole_files import write_whole


def protect_saves(temporary_folder: str | None) -> None:
    """Let ``torch.save`` replace a file only when the new one is whole."""
    usual = torch.save

    def save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        def write(file: Any) -> None:
            usual(obj, file, *args, **kwargs)

        if not isinstance(f, str | os.PathLike) or not isinstance(path := os.fspath(f), str):
            write(f)
        else:
            write_whole(path, write, links=temporary_folder)

    _replace("save", save)


def _replace(name: str, function: Callable[..., Any]) -> None:
    """Put a function in the place of one of torch's. Like that one, it is not compiled."""
    usual, uncompiled = getattr(torch, name), vars(torch)["_disable_dynamo"](function)

    @wraps(usual)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        if "torch._dynamo" in sys.modules:  # otherwise the call would import it, which takes seconds
            return uncompiled(*args, **kwargs)
        return function(*args, **kwargs)

    vars(torch)[name] = vars(torch.serialization)[name] = replacement


class FileRecorder:
    """Adds a rank's steps and saves to its host's `CheckpointLog`."""

    def __init__(self, place: Place, steps: StepCounter) -> None:
        self._place, self._steps = place, steps
        self._log = CheckpointLog(place.folder)
        self.on_load: Callable[[str, object], None] = lambda path, content: None

    def install(self) -> None:
        usual_save, usual_load = torch.save, torch.load

        def save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
            path = self._path_of(f)
            usual_save(obj, f, *args, **kwargs)
            if path:
                self._log_save(path)
                self.log_next_step()

        def load(f: Any, *args: Any, **kwargs: Any) -> Any:
            content = usual_load(f, *args, **kwargs)
            if not self._steps.count and (path := self._path_of(f)):
                self.on_load(path, content)
            return content

        _replace("save", save)
        _replace("load", load)
        self.log_next_step()
        self._steps.after_next(lambda _: note_lasting_files(self._place.folder))

    def log_next_step(self) -> None:
        """That step shows the launcher that the script has ended its start, or has saved all files of a checkpoint."""
        self._steps.after_next(self._log_step)

    def _log_step(self, _: object) -> None:
        self._log.add(FileUse("stepped", step=self._steps.count, moment=time.time()))

    def _path_of(self, file: object) -> str:
        """Return the `FileUse.path` of a path or an open file; empty if it has none, or is a loader's data."""
        name = os.fspath(file) if isinstance(file, os.PathLike) else getattr(file, "name", file)
        return logged_path(name, self._place.start_folder) if isinstance(name, str) else ""

    def _log_save(self, path: str) -> None:
        file = os.path.join(self._place.start_folder, path)
        with suppress(OSError):  # the file is gone
            if os.path.isfile(file):
                self._log.add(FileUse("saved", path, digest_of(file), self._steps.count))
