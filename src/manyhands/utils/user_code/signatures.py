"""Reads the signatures of your code. Its annotations may name what only a type checker imports."""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from types import FunctionType
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, which raises NameError for such a name."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def annotated_names(kind: type) -> list[str]:
    """Return the fields that a class itself declares."""
    return list(get_annotations(kind, format=Format.FORWARDREF))


def settle_annotations(function: FunctionType) -> None:
    """Make texts of a function's annotations if they cannot be evaluated, because cloudpickle reads them."""
    try:
        get_annotations(function)
    except NameError:
        function.__annotations__ = get_annotations(function, format=Format.STRING)
