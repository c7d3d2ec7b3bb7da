"""``torch.save`` and ``torch.load`` in a launched script: a save is never cut, and the launcher learns of both."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import torch

from manyhands.clusters.launch.checkpoint_log import NOT_RESUMED, Action, CheckpointLog, FileUse, digest_of, has_resumed
from manyhands.clusters.launch.place import Place
from manyhands.clusters.launch.script_steps import StepCounter
from manyhands.clusters.processes.notices import notify
from manyhands.utils.system.whole_files import NoRoomForBoth, write_whole

MOST_LOADS = 1000
"""files whose loading a process logs: a dataset may have one for each sample"""


class _ByteCounter:
    """A file that keeps only its size."""

    size = 0

    def write(self, content: bytes) -> int:
        self.size += len(content)
        return len(content)

    def flush(self) -> None:
        pass


def protect_saves(temporary_folder: str | None) -> None:
    """Let ``torch.save`` replace a file only when the new one is whole."""
    usual = torch.save
    crowded_paths: set[str] = set()

    def save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        def write(file: Any) -> None:
            usual(obj, file, *args, **kwargs)

        def measure() -> int:
            write(counter := _ByteCounter())
            return counter.size

        if not isinstance(f, str | os.PathLike) or not isinstance(path := os.fspath(f), str):
            write(f)
            return
        try:
            write_whole(path, write, measure, links=temporary_folder)
        except NoRoomForBoth:
            if path not in crowded_paths:
                notify(f"the disk has no room for a second copy of {path}, so a stop during a save would destroy it")
            crowded_paths.add(path)
            write(path)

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
    builtins = vars(torch.jit._builtins)
    if operator := builtins["_find_builtin"](usual):  # TorchScript knows torch.save by its identity
        builtins["_register_builtin"](replacement, operator)


class FileRecorder:
    """Adds a rank's saves and loads to its host's `CheckpointLog`, and keeps it from overwriting protected files."""

    def __init__(self, place: Place, steps: StepCounter) -> None:
        self._place, self._steps = place, steps
        self._log = CheckpointLog(place.folder)
        self._protected = {save.path for save in self._log.protected()}
        self._loaded: set[str] = set()
        self.on_load: Callable[[str, object], None] = lambda path, content: None

    def install(self) -> None:
        usual_save, usual_load = torch.save, torch.load

        def save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
            path = self._path_of(f)
            is_path = isinstance(f, str | os.PathLike)  # opening a file has emptied it already
            if path in self._protected and is_path and os.path.exists(f):
                self._check_resumed()
            usual_save(obj, f, *args, **kwargs)
            if path:
                self._add("saved", path)
                self.log_next_step()

        def load(f: Any, *args: Any, **kwargs: Any) -> Any:
            content = usual_load(f, *args, **kwargs)
            path = self._path_of(f)
            if path and path not in self._loaded and (len(self._loaded) < MOST_LOADS or path in self._protected):
                self._loaded.add(path)
                self._add("loaded", path)
                self.on_load(path, content)
            return content

        _replace("save", save)
        _replace("load", load)
        self.log_next_step()

    def log_next_step(self) -> None:
        """That step shows the launcher that the script has ended its start, or has saved all files of a checkpoint."""
        self._steps.after_next(self._log_step)

    def _log_step(self, _: object) -> None:
        self._add("stepped")

    def _path_of(self, file: object) -> str:
        """Return the `FileUse.path` of a path or an open file; empty if it has none, or is a loader's data."""
        name = os.fspath(file) if isinstance(file, os.PathLike) else getattr(file, "name", file)
        if not isinstance(name, str) or torch.utils.data.get_worker_info():
            return ""
        path = Path(os.path.realpath(name))
        with suppress(ValueError):
            path = path.relative_to(self._place.start_folder)
        return str(path)

    def _check_resumed(self) -> None:
        """One rank may have loaded the checkpoint for all of its host."""
        if not has_resumed(self._log.take_new(), self._log.protected()):
            self._place.stop_script(NOT_RESUMED)
        self._protected.clear()

    def _add(self, action: Action, path: str = "") -> None:
        file = os.path.join(self._place.start_folder, path)
        with suppress(OSError):  # the file or the agent is gone
            if os.path.isfile(file):
                self._log.add(FileUse(action, path, digest_of(file), self._steps.count))
            elif not path:
                self._log.add(FileUse(action, step=self._steps.count))
