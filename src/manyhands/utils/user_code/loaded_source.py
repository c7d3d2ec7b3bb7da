"""The text of your files as Python has loaded it. An editor may have saved another one since.

An import hook only reads along: it leaves each import to the other finders. Modules that were imported before this
package get the text that their files have at that moment.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from manyhands.utils.user_code.own_code import NEVER_YOURS, is_installed

Namespace = dict[str, Any]
"""the global variables of a module"""

_LOADED = "__manyhands_loaded__"
"""the variable in which a module keeps the absolute path of its file, and the text"""
_imported: dict[Path, bytes] = {}
"""the texts that the hook has read, until their modules keep them"""


def install() -> None:
    """Note the text of your modules that are loaded already, and of all that are imported from now on."""
    if _Reader not in sys.meta_path:
        sys.meta_path.insert(0, _Reader)
        for module in list(sys.modules.values()):
            loaded_text(getattr(module, "__dict__", {}))


def own_file(namespace: Namespace) -> Path | None:
    """Return the absolute path of a module's file; None unless it is a Python file of yours."""
    if _LOADED in namespace and namespace.get("__file__"):
        return Path(namespace[_LOADED][0])
    named, package = namespace.get("__file__"), str(namespace.get("__name__")).partition(".")[0]
    if not isinstance(named, str) or package in NEVER_YOURS or "site-packages" in named:  # resolving takes long
        return None
    file = Path(named).resolve()
    return file if file.suffix not in (".pyc", ".so", ".pyd") and not is_installed(file) and file.is_file() else None


def loaded_text(namespace: Namespace) -> bytes | None:
    """Return the text from which a module of yours was made; None for any other module."""
    if not (file := own_file(namespace)):
        return None
    if namespace.get("__name__") == "__main__" and hasattr(sys, "ps1"):
        return present_text(file)  # an interactive shell runs each new text of a file in the same module
    if file in _imported:
        keep_text(namespace, file, _imported.pop(file))
    elif _LOADED not in namespace:
        keep_text(namespace, file, present_text(file))
    return bytes(namespace[_LOADED][1])


def is_edited(namespace: Namespace) -> bool:
    """Whether the file of a module of yours has another text than Python has loaded."""
    return (file := own_file(namespace)) is not None and loaded_text(namespace) != present_text(file)


def keep_text(namespace: Namespace, file: Path, text: bytes) -> None:
    """Note that a module was made from this text of its file."""
    _imported.pop(file, None)
    namespace[_LOADED] = str(file), text


def present_text(file: Path) -> bytes:
    """Return the text that a file has now; an empty one if it cannot be read."""
    with suppress(OSError):
        return file.read_bytes()
    return b""


class _Reader:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> None:
        is_only_searched = name in sys.modules and target is None  # a reload has a target
        if is_only_searched or name.partition(".")[0] in NEVER_YOURS or "site-packages" in str(path):
            return
        spec = PathFinder.find_spec(name, path)
        if spec and (file := own_file({"__name__": name, "__file__": spec.origin})):
            _imported[file] = present_text(file)
