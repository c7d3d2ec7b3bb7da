"""Sees the files that a launched script uses without ``torch.save`` and ``torch.load``.

Python's audit events show each file that is opened or renamed. They do not show what safetensors does, so its functions
are wrapped. This imports no torch.
"""

import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import PurePath
from typing import Any

from manyhands.clusters.launch.checkpoint_log import WARM_UP, Action, CheckpointLog, FileUse
from manyhands.clusters.launch.place import Place
from manyhands.utils.system.files import is_of_system
from manyhands.utils.system.import_hooks import after_import

MOST_PATHS = 1000
"""that a process logs for each action"""
OF_TOOLS = ("__pycache__", "site-packages", "wandb", "torchinductor_", "manyhands-")
"""how the names of folders begin that hold no checkpoints. Hidden ones hold none either."""
TEMPORARY = re.compile(r"tmp\w{8}")
"""a name from `tempfile`, as compilers use them"""


class OpenRecorder:
    """Adds to the host's `CheckpointLog`."""

    def __init__(self, place: Place) -> None:
        self._place, self._log = place, CheckpointLog(place.folder)
        self._expected = self._log.expected()
        self._logged: dict[Action, set[str]] = {"written": set(), "loaded": set()}
        self._foreign_folders = (place.folder + os.sep, sys.prefix + "/lib")
        self.count_steps: Callable[[], int] = lambda: 0
        self.on_write: Callable[[], None] = lambda: None

    def install(self) -> None:
        sys.addaudithook(self._audit)
        after_import("safetensors", self._wrap_safetensors)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_TRUNC:
            if not os.path.isdir(arguments[0]):  # as which `tempfile` opens a file without a name
                self._note_write(arguments[0])
        elif event == "open" and not arguments[2] & os.O_WRONLY:
            self._note_read(arguments[0])
        elif event == "os.rename":
            self._note_write(arguments[1])

    def _wrap_safetensors(self) -> None:
        names = vars(sys.modules["safetensors"])
        usual_save, usual_open = names["serialize_file"], names["safe_open"]

        def serialize_file(tensor_dict: Any, filename: Any, *args: Any, **kwargs: Any) -> Any:
            self._note_write(filename)
            return usual_save(tensor_dict, filename, *args, **kwargs)

        def safe_open(filename: Any, *args: Any, **kwargs: Any) -> Any:
            self._note_read(filename)
            return usual_open(filename, *args, **kwargs)

        names["serialize_file"] = serialize_file
        if any(path.endswith(".safetensors") for path in self._expected):
            names["safe_open"] = safe_open

    def _note_write(self, file: object) -> None:
        if (path := self._path_of(file)) and (path in self._logged["written"] or self._is_new("written", path)):
            self._add(FileUse("written", path, step=self.count_steps()))
            self.on_write()

    def _note_read(self, file: object) -> None:
        is_full = len(self._logged["loaded"]) >= MOST_PATHS
        if self.count_steps() > WARM_UP or (is_full and not self._expected) or not (path := self._path_of(file)):
            return
        is_there = os.path.exists(os.path.join(self._place.start_folder, path))
        if is_there and (path in self._expected or self._is_new("loaded", path)):
            self._add(FileUse("loaded", path, step=self.count_steps()))

    def _is_new(self, action: Action, path: str) -> bool:
        paths = self._logged[action]
        if path in paths or len(paths) >= MOST_PATHS:
            return False
        paths.add(path)
        return True

    def _path_of(self, file: object) -> str:
        """Return the `FileUse.path`; empty for a descriptor, a loader's data, or a file of a library or the system."""
        if not isinstance(file, str | os.PathLike) or not isinstance(name := os.fspath(file), str):
            return ""
        if name.endswith((".py", ".pyc", ".so")) or name.startswith(self._foreign_folders) or is_of_system(name):
            return ""
        if getattr(sys.modules.get("torch.utils.data"), "get_worker_info", lambda: None)():
            return ""
        try:
            path = PurePath(os.path.realpath(name))
        except (OSError, ValueError):  # the call itself has the error for that
            return ""
        if path.is_relative_to(self._place.start_folder):
            path = path.relative_to(self._place.start_folder)
        elif any(map(TEMPORARY.match, path.parts)):
            return ""
        return "" if any(folder.startswith((".", *OF_TOOLS)) for folder in path.parts[:-1]) else str(path)

    def _add(self, use: FileUse) -> None:
        with suppress(OSError):  # the agent is gone
            self._log.add(use)
