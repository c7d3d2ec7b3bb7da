"""Turns a process that ``python -m`` has started into one that runs another script or module, as Python would."""

import builtins
import os
import pkgutil
import runpy
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import PathFinder, SourceFileLoader, SourcelessFileLoader
from importlib.util import find_spec
from types import ModuleType, TracebackType


def prepare(name: str, arguments: Sequence[str], *, is_module: bool) -> None:
    """Set ``sys.argv`` and ``sys.path``, and make a new ``__main__`` for the rest of this process."""
    main = ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.modules["__main__"] = main
    if "__mp_main__" in sys.modules:  # the name by which a spawned process sends back objects of the script's classes
        sys.modules["__mp_main__"] = main
    sys.argv[:] = ["-m" if is_module else name, *arguments]
    if is_module:
        return
    if not sys.flags.safe_path:
        del sys.path[0]  # the current folder
    if _is_application(name):
        sys.path.insert(0, _absolute(name))
    elif not sys.flags.safe_path:
        sys.path.insert(0, os.path.dirname(os.path.realpath(name)))


def run(name: str, *, is_module: bool) -> None:
    """Run the script or module for which `prepare` was called. Its traceback shows none of the frames that led here."""
    main = vars(sys.modules["__main__"])
    # Python itself calls this for -m. The public functions of runpy would restore the old __main__ at the end.
    run_as_main = vars(runpy)["_run_module_as_main"]
    try:
        if is_module:
            run_as_main(name)
        elif _is_application(name):
            run_as_main("__main__", alter_argv=False)
        else:
            path = _absolute(name)
            with open(path, "rb") as file:
                compiled = pkgutil.read_code(file)
                file.seek(0)
                code = compiled or compile(file.read(), path, "exec", dont_inherit=True)
            loader = SourcelessFileLoader if compiled else SourceFileLoader
            main.update(__file__=path, __cached__=None, __loader__=loader("__main__", path))
            exec(code, main)
    except BaseException:
        sys.excepthook = partial(_show_from_script, sys.excepthook)
        raise


def _is_application(path: str) -> bool:
    """Whether a path leads to a folder or a zip file, whose ``__main__.py`` Python runs."""
    return pkgutil.get_importer(_absolute(path)) is not None


def _absolute(path: str) -> str:
    return os.path.join(os.getcwd(), path)


def _show_from_script(
    show: Callable[..., object], kind: type[BaseException], error: BaseException, frames: TracebackType | None
) -> None:
    frame = frames
    while frame:
        if frame.tb_frame.f_code is run.__code__:
            frames = frame.tb_next
        frame = frame.tb_next
    show(kind, error.with_traceback(frames), frames)


def may_be_module(name: str) -> bool:
    """Whether ``python -m`` would find the first part of this name. A look at the others would run the package."""
    package = name.partition(".")[0]
    if not package:
        return False
    return package in sys.modules or bool(PathFinder.find_spec(package, [os.getcwd()]) or find_spec(package))
