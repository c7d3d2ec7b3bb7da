"""Where a strategy is: the line at which it waits, for error messages, and whether its own code computes."""

import contextlib
import inspect
import traceback
from collections.abc import Coroutine, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import torch

_PACKAGE = Path(__file__).parents[2]
_STRATEGIES = str(_PACKAGE / "strategies")
_BELOW = str(_PACKAGE), str(Path(torch.__file__).parent), contextlib.__file__
"""code that a strategy calls when it waits"""
_BOOKING = str(_PACKAGE / "nodes"), str(_PACKAGE / "updates")
"""code that a strategy calls without waiting, and that books its own time"""
_GUARD = str(Path(__file__).with_name("guard.py"))
_RESUMABLE = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_GENERATOR


def waits_at(waiting: Coroutine[Any, Any, Any] | BaseException) -> str:
    """The innermost line of a strategy's own code, such as ``my_strategy.py:14``.

    ``waiting``: the strategy's suspended coroutine, or the error that ended its wait. In a suspended coroutine, a wait
    inside an asynchronous generator counts as a wait at the ``async for`` that runs the generator.
    """
    lines = _lines_of_error(waiting) if isinstance(waiting, BaseException) else _lines_of_coroutine(waiting)
    file, number = [(file, number) for file, number in lines if _is_strategy(file)][-1]
    return f"{Path(file).name}:{number}"


def runs_at(frame: FrameType) -> str:
    """The line of a strategy that a thread is running, given its innermost frame; empty if it is not in a strategy."""
    for outer, number in traceback.walk_stack(frame):
        code = outer.f_code
        if code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR) and _is_strategy(code.co_filename):
            return f"{Path(code.co_filename).name}:{number}"
    return ""


def is_own_computation(frame: FrameType) -> bool:
    """Whether a strategy's own code has led to this frame, without a call of its node in between."""
    for outer, _ in traceback.walk_stack(frame):
        if outer.f_code.co_filename.startswith(_BOOKING):
            return False
        if outer.f_code.co_flags & inspect.CO_COROUTINE:
            return _is_strategy(outer.f_code.co_filename)
    return True  # a thread in which PyTorch runs the backward pass on a GPU


def strategy_frames(caller: FrameType) -> list[FrameType]:
    """The frames of the strategy's code that has called its node from ``caller``; none unless a coroutine has."""
    frames: list[FrameType] = []
    has_met_coroutine = False
    for frame, _ in traceback.walk_stack(caller):
        code = frame.f_code
        if has_met_coroutine and not code.co_flags & _RESUMABLE:
            break  # the cluster
        if _is_strategy(code.co_filename):
            frames.append(frame)
            has_met_coroutine |= bool(code.co_flags & inspect.CO_COROUTINE)
        elif not frames and code.co_filename != _GUARD:
            break
    return frames if has_met_coroutine else []


def _is_strategy(file: str) -> bool:
    return file.startswith(_STRATEGIES) or not file.startswith(_BELOW)


def _lines_of_error(error: BaseException) -> Iterator[tuple[str, int]]:
    for frame, number in traceback.walk_tb(error.__traceback__):
        yield frame.f_code.co_filename, number


def _lines_of_coroutine(coroutine: Any) -> Iterator[tuple[str, int]]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame.f_code.co_filename, frame.f_lineno
        coroutine = coroutine.cr_await
