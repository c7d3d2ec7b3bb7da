"""Sees the files that a launched script looks for, or uses without ``torch.save`` and ``torch.load``.

Python's audit events show each file that is opened or renamed. They do not show a test whether a file exists, nor
what safetensors does, so these functions are wrapped. This imports no torch.
"""

import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path, PurePath
from typing import Any

from manyhands.clusters.launch.checkpoint_log import NOT_RESUMED, Action, CheckpointLog, FileUse, has_resumed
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
    """Adds to the host's `CheckpointLog`, and keeps the script from overwriting protected files."""

    def __init__(self, place: Place) -> None:
        self._place, self._log = place, CheckpointLog(place.folder)
        saves = self._log.protected()
        self._protected = {save.path for save in saves}
        self._newest = saves[-1].path if saves else ""
        self._logged: dict[Action, set[str]] = {"written": set(), "loaded": set(), "sought": set()}
        self._foreign_folders = (place.folder + os.sep, sys.prefix + "/lib")
        self.count_steps: Callable[[], int] = lambda: 0
        self.on_write: Callable[[], None] = lambda: None

    @property
    def sought(self) -> set[str]:
        """The paths that the script has not found before its first step, and the folders that it has listed."""
        return self._logged["sought"]

    def install(self) -> None:
        sys.addaudithook(self._audit)
        for owner, name in ((os.path, "exists"), (os.path, "isfile"), (Path, "exists"), (Path, "is_file")):
            self._wrap_test(owner, name)
        after_import("safetensors", self._wrap_safetensors)
        after_import("torch", lambda: self._add(FileUse("imported")))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_TRUNC:
            self._note_write(arguments[0])
        elif event == "open" and not arguments[2] & os.O_WRONLY:
            self._note_read(arguments[0])
        elif event == "os.rename":
            self._note_write(arguments[1])
        elif event in ("os.remove", "shutil.rmtree"):
            self._check_removal(arguments[0])
        elif event in ("os.listdir", "os.scandir"):
            self._note_search(arguments[0], ending="/")

    def _wrap_test(self, owner: Any, name: str) -> None:
        usual = getattr(owner, name)

        @wraps(usual)
        def test(path: Any, **options: Any) -> Any:
            if not (is_there := usual(path, **options)):
                self._note_search(path)
            return is_there

        if owner is os.path:
            test.__module__ = os.path.__name__  # where pickle must find it
        setattr(owner, name, test)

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
        if any(path.endswith(".safetensors") for path in self._protected):
            names["safe_open"] = safe_open

    def _note_write(self, file: object) -> None:
        """Call this before the file is changed."""
        if not (path := self._path_of(file)):
            return
        if path in self._protected:
            self._check_resumed()
        if path in self._logged["written"] or self._is_new("written", path):
            self._add(FileUse("written", path, step=self.count_steps()))
            self.on_write()

    def _check_removal(self, file: object) -> None:
        """Some scripts begin by emptying their output folder."""
        if self._protected and (path := self._path_of(file)) and PurePath(self._newest).is_relative_to(path):
            self._check_resumed()

    def _check_resumed(self) -> None:
        if not has_resumed(CheckpointLog(self._place.folder).take_new(), self._log.protected()):
            self._place.stop_script(NOT_RESUMED)
        self._protected.clear()

    def _note_read(self, file: object) -> None:
        is_full = len(self._logged["loaded"]) >= MOST_PATHS
        if self.count_steps() > 1 or (is_full and not self._protected) or not (path := self._path_of(file)):
            return
        if not os.access(os.path.join(self._place.start_folder, path), os.F_OK):
            self._note_search(file)
        elif path in self._protected or self._is_new("loaded", path):
            self._add(FileUse("loaded", path, step=self.count_steps()))

    def _note_search(self, file: object, ending: str = "") -> None:
        if self.count_steps() or len(self.sought) >= MOST_PATHS:
            return
        if (path := self._path_of(file)) and self._is_new("sought", path + ending):
            self._add(FileUse("sought", path + ending))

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
