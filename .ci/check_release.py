"""Runs the releases' ``check.py``, whose path and arguments follow, with two adjustments."""

import functools
import runpy
import sys
import time
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from typing import Any

from manyhands.cli import advise


def vars_with_annotations(value: object) -> Mapping[str, Any]:
    """The check looks for the fields of a class in its ``vars``. Since Python 3.14, they are not there."""
    if not isinstance(value, type):
        return vars(value)
    return {**vars(value), "__annotations__": get_annotations(value, format=Format.STRING)}


if __name__ == "__main__":
    # advise --budget counts the processor's seconds, so that other programs cannot use them up.
    advise.Budget = functools.partial(advise.Budget, clock=time.process_time)
    del sys.argv[0]
    runpy.run_path(sys.argv[0], {"vars": vars_with_annotations}, run_name="__main__")
