"""What happens if a faster way to compute fails its check against eager PyTorch, or raises an error."""

import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import torch

from manyhands.utils.errors import RunError
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import in_one_line

LOG = "MANYHANDS_FALLBACK_LOG"
"""the environment variable that names a file, to which every process appends the traceback of each `TrialFailed`"""
_LIMITS = {
    "C++ compiler": "this machine has no C++ compiler",
    "There is a performance drop": "vmap does not know an operation of the model",
    "must override the setup_context": "the model has an autograd.Function without setup_context",
}
"""by the words with which torch reports each"""


class Unsupported(RuntimeError):
    """A faster way cannot compute a step as eager PyTorch does. The message says why, in a clause."""


class TrialFailed(Unsupported):
    """A faster way has accepted a task, but then raised an error or computed something else. That may be our bug."""


@dataclass
class Fallbacks:
    """Why a run has given up the kernels and the executor that were chosen for it; empty as long as it has not."""

    kernels: str = ""
    executor: str = ""


@contextmanager
def trying() -> Iterator[None]:
    """The context in which a faster way is tried. Any error becomes `Unsupported`, so that PyTorch can take over.

    If the error is in the user's code, PyTorch meets it again and reports it. A lack of memory is raised as it is,
    because some callers have other remedies.
    """
    try:
        yield
    except Unsupported, torch.OutOfMemoryError:
        raise
    except Exception as error:
        cause: BaseException = error
        while isinstance(cause, RunError) and cause.__cause__:
            cause = cause.__cause__
        if limit := _known_limit(cause):
            raise Unsupported(limit) from None
        raise failure(in_one_line(cause)) from None


def _known_limit(error: BaseException) -> str:
    """The limit of a faster way that an error stands for, as a clause; empty if there is none."""
    for words, limit in _LIMITS.items():
        if words in str(error):
            return limit
    return str(error) if isinstance(error, Unsupported) else ""


def failure(reason: str) -> TrialFailed:
    """The error to raise for a failed trial. It is also written to the `LOG`, with the error that is being handled."""
    if path := os.environ.get(LOG):
        with suppress(OSError), open(path, "a", encoding="utf-8") as log:
            print(reason, traceback.format_exc() if sys.exception() else "", sep="\n", file=log)
    return TrialFailed(reason)


def fall_back(instead: str, reason: Unsupported | str) -> str:
    """Say in one line what is done ``instead``, and why; returns that line."""
    line = f"{instead}, which is slower: {reason}"
    terminal.warn([line])
    return line
