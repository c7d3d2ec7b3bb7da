"""Finds the line of the script that a message is about."""

import sys
import sysconfig
from pathlib import Path
from traceback import walk_stack

LIBRARY_FOLDERS = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")


def script_line() -> str:
    """Return the innermost running line of the user's own code, such as " at train.py:12"; empty if there is none."""
    for frame, number in walk_stack(sys._getframe()):
        file, package = frame.f_code.co_filename, frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("manyhands", "torch") and not file.startswith(LIBRARY_FOLDERS):
            return f" at {Path(file).name}:{number}"
    return ""
