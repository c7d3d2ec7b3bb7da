"""The calls that a thread is in, and which of them are in the user's own code. This imports no torch."""

import os
import sys
import sysconfig
from collections.abc import Iterator
from traceback import walk_stack
from typing import NamedTuple

LIBRARY_FOLDERS = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")
FRAMEWORKS = ("manyhands", "torch")


class StackCall(NamedTuple):
    """A running function. Unlike its frame, this keeps none of its variables alive."""

    module: str
    function: str
    file: str
    line: int

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]

    @property
    def is_installed(self) -> bool:
        return self.file.startswith(LIBRARY_FOLDERS) or "site-packages" in self.file

    @property
    def is_standard(self) -> bool:
        """Whether it is in Python's own library, or in code that has no file."""
        return self.file.startswith("<") or (self.is_installed and self.package in sys.stdlib_module_names)

    @property
    def is_users(self) -> bool:
        return self.package not in FRAMEWORKS and not self.is_installed

    def __str__(self) -> str:
        return f"{os.path.basename(self.file)}:{self.line}"


def calls_of(thread: int | None = None) -> Iterator[StackCall]:
    """Yield the calls of a thread, from the innermost one; none if it has ended. The default is this thread."""
    innermost = sys._getframe() if thread is None else sys._current_frames().get(thread)
    for frame, line in walk_stack(innermost) if innermost else ():
        spec = frame.f_globals.get("__spec__")  # has the real name of a module that runs as __main__
        module = getattr(spec, "name", None) or frame.f_globals.get("__name__") or ""
        yield StackCall(module, frame.f_code.co_name, frame.f_code.co_filename, line)
