"""Whether this is the kernel of a notebook, and an output of a cell that keeps changing."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from manyhands.utils.processes.threads import alongside

_PROCESS = os.getpid()
"""a copy of the kernel's process has no cell of its own"""


def in_notebook() -> bool:
    """Whether a cell runs this code: in Jupyter, Colab, VS Code, or any other program that uses IPython's kernel."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel") and os.getpid() == _PROCESS


@contextmanager
def live_output(draw: Callable[[], str], pause: float) -> Iterator[None]:
    """Show HTML below the cell in this context, and ``draw`` it again after each ``pause``, in seconds."""
    from IPython.display import display

    output = display({"text/html": draw(), "text/plain": ""}, raw=True, display_id=True)

    def redraw(over: threading.Event) -> None:
        while not over.wait(pause):
            output.update({"text/html": draw(), "text/plain": ""}, raw=True)

    try:
        with alongside(redraw):
            yield
    finally:
        output.update({"text/html": "<span></span>", "text/plain": ""}, raw=True)


@contextmanager
def interruptible(advice: Callable[[str], str]) -> Iterator[None]:
    """If the user interrupts a cell in this context, it shows one line instead of a traceback.

    ``advice`` makes the line from the message of the KeyboardInterrupt.
    """
    try:
        yield
    except KeyboardInterrupt as stop:
        if in_notebook():
            lines = [f"Interrupted. {advice(str(stop))}".strip()]
            vars(stop)["_render_traceback_"] = lines.copy
        raise
