"""Tells the user that the installation has no kernels, and how to get them. pip hides what `hatch_build.py` prints."""

from functools import cache
from pathlib import Path

from manyhands.utils.machine.packages import compiler_advice, installing_again
from manyhands.utils.terminal import terminal

FAILURE = Path(__file__).with_name("kernels-failure.txt")
"""names the compiler that has failed"""
UNTOLD = Path(__file__).with_name("kernels-untold.txt")
"""exists from a failed build until a run has told of it"""
ZIGLANG = "ziglang"


def remedy() -> str:
    """What the user can do to get the kernels on this system, as a clause."""
    if not FAILURE.exists():  # the source has changed since the installation
        return f"run this in the project's folder: {installing_again()}"
    if FAILURE.read_text("utf-8") != ZIGLANG:
        return f"run this in the project's folder: {installing_again(ZIGLANG)}"
    compiler, how = compiler_advice()
    return f"{how}, and then run this in the project's folder: {installing_again(compiler)}"


@cache
def tell_of_failed_build() -> None:
    """Warn in the first run after a failed build. If the package is read-only, that is the first of each command."""
    try:
        UNTOLD.unlink()
        is_only_time = True
    except FileNotFoundError:
        return
    except OSError:
        is_only_time = False
    warning = (
        "the native kernels could not be compiled during the installation, so many models train about half as fast "
        f"on the CPU. To get them, {remedy()}"
    )
    terminal.warn([warning], always=is_only_time)
