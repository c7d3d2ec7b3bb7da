"""Parses Python, in any thread."""

import ast
import gc
import threading

_TURN = threading.RLock()


def parse(source: str | bytes) -> ast.Module:
    """Like ``ast.parse``, which up to Python 3.11.7 raises SystemError if a second call begins during the first.

    That needs a collection of garbage that runs finalizers, which let other threads run (CPython's gh-106905).
    """
    with _TURN:
        collects = gc.isenabled()
        gc.disable()
        try:
            return ast.parse(source)
        finally:
            if collects:
                gc.enable()
