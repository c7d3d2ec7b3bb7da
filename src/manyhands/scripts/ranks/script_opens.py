"""Sees the files that a launched script opens, and stops one that must resume before it begins anew.

Python's audit events show each file that is opened or renamed. They do not show what safetensors does, so its functions
are wrapped. This imports no torch.
"""

import os
import re
import sys
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.checkpoint_log import CheckpointLog, FileUse, logged_path
from manyhands.scripts.job.place import Place
from manyhands.utils.files.files import is_of_system
from manyhands.utils.processes.import_hooks import after_import

MOST_PATHS = 1000
"""that a process logs"""
OF_TOOLS = ("__pycache__", "site-packages", "wandb", "torchinductor_", "manyhands-")
"""how the names of folders begin that hold no checkpoints. Hidden ones hold none either."""
TEMPORARY = re.compile(r"tmp\w{8}")
"""a name from `tempfile`, as compilers use them"""


class OpenRecorder:
    """Adds to the host's `CheckpointLog`."""

    def __init__(self, place: Place) -> None:
        self._place, self._log = place, CheckpointLog(place.folder)
        self._earlier = self._log.expected()
        self._unread = set(self._earlier.candidates)
        """empty once the script has opened one of them"""
        self._written: set[str] = set()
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
        if any(path.endswith(".safetensors") for path in self._unread):
            names["safe_open"] = safe_open

    def check_resumed(self) -> None:
        """Stop the script if it had to load an earlier save by now, and no process of this host has."""
        if not (self._earlier.must_load and self._unread):
            return
        self._unread = set()
        if not (self._log.is_managed or any(use.action == "loaded" for use in self._log.take_new())):
            self._log.add(FileUse("forgot"))
            saves = name_some(sorted(self._earlier.seen or self._earlier.candidates))
            self._place.stop_script(
                f"has not loaded what its unfinished job has left ({saves}), so it was stopped, and these files are as "
                f"they were. {self._earlier.remedy}"
            )

    def _note_write(self, file: object) -> None:
        if not (path := self._path_of(file)):
            return
        if self._unread and path in self._earlier.seen:
            self.check_resumed()
        if path in self._written or len(self._written) < MOST_PATHS:
            self._written.add(path)
            self._log.add(FileUse("written", path, step=self.count_steps()))
            self.on_write()

    def _note_read(self, file: object) -> None:
        if self._unread and (path := self._path_of(file)) in self._unread and path not in self._written:
            self._unread = set()
            self._log.add(FileUse("loaded", path))

    def _path_of(self, file: object) -> str:
        """Return the `FileUse.path`; empty for a descriptor, a loader's data, or a file of a library or the system."""
        if not isinstance(file, str | os.PathLike) or not isinstance(name := os.fspath(file), str):
            return ""
        if name.endswith((".py", ".pyc", ".so")) or name.startswith(self._foreign_folders) or is_of_system(name):
            return ""
        path = PurePath(logged_path(name, self._place.start_folder))
        if not path.name or (path.is_absolute() and any(map(TEMPORARY.match, path.parts))):
            return ""
        return "" if any(folder.startswith((".", *OF_TOOLS)) for folder in path.parts[:-1]) else str(path)
