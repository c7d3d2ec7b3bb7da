"""Whether new processes import the program that starts them.

They do if it asks for that in the usual way, with ``if __name__ == "__main__":``. So what it sets up above that line
holds for them, too. Any other program would start its training again, or has no file. They get its code in a payload.
"""

import ast
import sys
import threading
from contextlib import AbstractContextManager
from pathlib import Path
from traceback import walk_stack

from manyhands.utils.attributes import overriding

_GUARDS = ("__name__ == '__main__'", "'__main__' == __name__")


def imported_names() -> frozenset[str] | None:
    """The functions and classes that an import of the program defines; None if it must not be imported.

    It can be if it is a file, and is now in a part that an import skips.
    """
    names = vars(sys.modules["__main__"])
    frames = walk_stack(sys._current_frames().get(threading.main_thread().ident or 0))
    lines = [line for frame, line in frames if frame.f_globals is names and frame.f_code.co_name == "<module>"]
    file = Path(names.get("__file__") or "")
    if not lines or not file.is_file():
        return None
    try:
        nodes = list(ast.walk(ast.parse(file.read_bytes())))
    except OSError, SyntaxError, ValueError:
        return None
    guards = [node for node in nodes if isinstance(node, ast.If) and ast.unparse(node.test) in _GUARDS]
    skipped = {line for guard in guards for line in range(guard.lineno, (guard.body[-1].end_lineno or 0) + 1)}
    if lines[-1] not in skipped:
        return None
    definitions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)]
    return frozenset(node.name for node in definitions if node.lineno not in skipped)


def hidden() -> AbstractContextManager[None]:
    """Processes that start in this block do not import the program."""
    return overriding(sys.modules["__main__"], __file__=None, __spec__=None)
